/* Replaces libbpf's header if it is not installed. It has only the definitions that the hooks of docs/sdk/add-an-ebpf-hook.md need. */
#pragma once

#define SEC(name) __attribute__((section(name), used))
#define __uint(name, value) int(*name)[value]
#define __type(name, of) typeof(of) *name

static void *(*const bpf_map_lookup_elem)(void *map, const void *key) = (void *)1;
