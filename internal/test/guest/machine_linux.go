package guest

import (
	"os/exec"
	"syscall"
)

// endsWithParent makes the kernel kill the process when its parent ends.
func endsWithParent(cmd *exec.Cmd) {
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
}
