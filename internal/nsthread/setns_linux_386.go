package nsthread

const sysSetns = 346 // package syscall lacks it on this architecture
