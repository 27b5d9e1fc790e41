package wire

// These are names in the guest's file system.
const (
	Init    = "/init"
	Order   = "/guest/order.json"
	Program = "/guest/program"
	Modules = "/guest/modules" // files named by their position in the load order
	Out     = "/out"           // its files are returned with the report
	Upper   = "/upper"         // with Run.Host: the files that lie over the host's
)

// HostTag is the name under which qemu offers the host's files.
const HostTag = "host"

// These are the serial ports. The first port is the kernel's console.
const (
	OutputPort = "/dev/ttyS1" // the program's output, unbuffered
	ReportPort = "/dev/ttyS2" // a tar archive: Status, then the files of Out
)

// Status is the name of the report's first entry, whose content is the program's exit
// status in decimal. For a program that a signal ended it is 128 plus the signal's
// number.
const Status = "status"

// ExitPort is the port of qemu's isa-debug-exit device, with which the first process ends
// the machine after it has written the whole report: a machine that ends in another way
// has not reported. qemu's own exit status is then twice the value plus one. On arm64, which lacks
// the device, the first process powers the machine off.
const (
	ExitPort  = 0xf4
	ExitValue = 0x2a
)

// These are variables of the program's environment.
const (
	// ReleaseVariable is set in a guest, unless command kerneltier hides it: the kernel's release.
	ReleaseVariable = "CNIKIT_GUEST"
	// OutVariable has the name of the directory whose files are returned.
	OutVariable = "CNIKIT_GUEST_OUT"
)

// Run is the order for the first process: the program that it runs after it has loaded
// the modules.
type Run struct {
	Args []string // without the program's name
	Env  []string
	Host *Host // nil if the guest does not see the host's files
}

// Host has paths of the host for a guest that sees its files.
type Host struct {
	Dir     string // the working directory
	Modules string // the kernel's /lib/modules
	Usr     string // replaces the host's /usr; empty: none
}
