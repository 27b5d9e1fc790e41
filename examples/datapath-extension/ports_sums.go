package main

// generated from 22277c0158aa0a5125c9b84381403e75698aab82ff5d9b7b848ae7aa0872c329  bpf/bpf.h
// generated from a39dfdc881e23770790fd8b11632d49bb06c74ffb05e8a1fc6bdf568c27d9a7b  bpf/ports.c
