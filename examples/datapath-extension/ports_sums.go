package main

// generated from bdd9b962c0300ea6ebbe0ad348a47014c25b395ed0f9a9185c353828a445a87a  bpf/bpf.h
// generated from 965f5bdcbb89339773094ceb0b12dee91cae1a71497188a38f2e35370cfed20a  bpf/ports.c
