package main

// generated from bdd9b962c0300ea6ebbe0ad348a47014c25b395ed0f9a9185c353828a445a87a  bpf/bpf.h
// generated from 1c72065a7647e4b9d28847cbe5cbfc859489e839032bd69743c963d4cf972de7  bpf/ports.c
