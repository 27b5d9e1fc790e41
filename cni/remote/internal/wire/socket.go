package wire

import (
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/disk"
)

// ErrUntrusted matches the errors for a directory or a process of another user.
var ErrUntrusted = errors.New("is not trusted")

// MakeDir creates the directory of a socket if it is missing, and checks that it is private.
func MakeDir(socket string) error {
	dir := filepath.Dir(socket)
	if err := disk.MakeDir(filepath.Dir(dir), 0o755); err != nil { // other programs share the parents
		return err
	}
	if err := disk.MakeDir(dir, 0o700); err != nil {
		return err
	}
	return checkDir(dir)
}

// checkDir refuses a socket directory that another user owns or can access.
func checkDir(dir string) error {
	info, err := os.Stat(dir)
	if err != nil {
		return err
	}

	uid, err := owner(info)
	switch {
	case err != nil:
		return err
	case uid != os.Geteuid():
		return cni.Errorf(cni.CodeInvalidConfig,
			"the directory %s %w: it belongs to user %d, and this is user %d; run plugin and agent as its owner",
			dir, ErrUntrusted, uid, os.Geteuid())
	case info.Mode().Perm()&0o077 != 0:
		return cni.Errorf(cni.CodeInvalidConfig,
			"the directory %s %w: it has mode %04o; give the socket a directory of its own with mode 0700",
			dir, ErrUntrusted, uint32(info.Mode().Perm()))
	}
	return nil
}

// CheckPeer refuses a process of another user at the other end of a connection.
func CheckPeer(conn *net.UnixConn) error {
	uid, err := peer(conn)
	if err != nil {
		return fmt.Errorf("read the credentials of the peer: %w", err)
	}

	if uid != os.Geteuid() {
		return cni.Errorf(cni.CodeInvalidConfig, "a process of user %d %w by user %d; run plugin and agent as the same user",
			uid, ErrUntrusted, os.Geteuid())
	}
	return nil
}

// Dial connects to an agent of this user in a private directory. It does not block.
func Dial(socket string) (*net.UnixConn, error) {
	if err := checkDir(filepath.Dir(socket)); err != nil {
		return nil, err
	}

	conn, err := withAddress(socket, func(network string, addr *net.UnixAddr) (*net.UnixConn, error) {
		return net.DialUnix(network, nil, addr)
	})
	if err != nil {
		return nil, err
	}

	if err := CheckPeer(conn); err != nil {
		_ = conn.Close()
		return nil, err
	}
	return conn, nil
}

// Listen replaces the socket of an earlier agent. The file stays after Close.
func Listen(socket string) (*net.UnixListener, error) {
	if info, err := os.Lstat(socket); err == nil {
		if info.Mode().Type() != fs.ModeSocket {
			return nil, errors.New("the file exists and is not a socket; remove it, or choose another path")
		}
		if err := os.Remove(socket); err != nil {
			return nil, err
		}
	}

	l, err := withAddress(socket, net.ListenUnix)
	if err == nil {
		l.SetUnlinkOnClose(false)
	}
	return l, err
}

// longestAddress is the size of sun_path in bytes, without the terminating NUL (unix(7)).
const longestAddress = 107

// withAddress calls fn with the socket's address. A path that is too long for sun_path goes through /proc/self/fd.
func withAddress[T any](socket string, fn func(string, *net.UnixAddr) (*T, error)) (*T, error) {
	if len(socket) > longestAddress {
		dir, err := os.Open(filepath.Dir(socket))
		if err != nil {
			return nil, err
		}
		defer dir.Close() //nolint:errcheck // opened for reading
		socket = fmt.Sprintf("/proc/self/fd/%d/%s", dir.Fd(), filepath.Base(socket))
	}

	v, err := fn("unix", &net.UnixAddr{Net: "unix", Name: socket})
	if op := (*net.OpError)(nil); errors.As(err, &op) {
		err = op.Err // callers name the real path
	}
	return v, err
}
