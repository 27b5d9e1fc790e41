package nsthread

const sysSetns = 308 // package syscall lacks it on this architecture
