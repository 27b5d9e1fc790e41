#!/bin/sh
# <linux/bpf.h> needs <asm/types.h>, which Debian and Ubuntu keep in a directory for each architecture.
clang -target bpfel -O2 -gdwarf-5 -Wall -Werror -fdebug-compilation-dir=. -I"/usr/include/$(uname -m)-linux-gnu" \
	-c bpf/meter.c -o bpf/meter.o
