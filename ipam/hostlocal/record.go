package hostlocal

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"net/netip"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/cnikit/cnikit/ipam"
)

// These are names and bytes of the reference plugin's format.
const (
	lockName   = "lock"
	lastPrefix = "last_reserved_ip."
	lineBreak  = "\r\n"
	white      = " \t\n\v\f\r" // only ASCII: an interface name may end in other white space
)

// maxRecord is the largest record, in bytes. The names of an attachment are shorter: they are
// environment variables, which Linux limits to 128 KiB with pages of 4 KiB (execve(2)).
const maxRecord = 256 << 10

// tornAge is the age from which an empty file counts as the remains of a crash. It protects
// writers that ignore the lock, between creating a file and filling it.
const tornAge = 10 * time.Second

func lastName(set int) string { return lastPrefix + strconv.Itoa(set) }

// encodeRecord returns the content of an address file.
func encodeRecord(o ipam.Owner) []byte {
	return []byte(o.ContainerID + lineBreak + o.IfName)
}

// decodeRecord reads the content of an address file. Like the reference plugin, it ignores
// white space around the content. Content without a container yields the zero Owner.
func decodeRecord(data []byte) ipam.Owner {
	id, ifName, _ := strings.Cut(strings.Trim(string(data), white), "\n")
	o := ipam.Owner{ContainerID: strings.Trim(id, white), IfName: strings.Trim(ifName, white)}

	probe := o
	if probe.IfName == "" {
		probe.IfName = "eth0" // an old record: only the container is checked
	}
	if probe.Validate() != nil {
		return ipam.Owner{}
	}
	return o
}

// addrOf parses a file name as an address. It accepts only the canonical form.
func addrOf(name string) (netip.Addr, bool) {
	addr, err := netip.ParseAddr(name)
	if err != nil || addr.Zone() != "" || addr.Is4In6() || addr.String() != name {
		return netip.Addr{}, false
	}
	return addr, true
}

var errNoRecord = errors.New("is not a regular file, or is too large for a lease")

// record is the content and state of an address file.
type record struct {
	exists  bool       // the name exists, even if it cannot be read
	owner   ipam.Owner // zero: damaged
	empty   bool       // without content, or with zeros in place of data that was not synced
	young   bool       // changed so recently that a writer may still be at work
	written time.Time
}

// torn reports whether a crash left the record; its address is then free.
func (r record) torn() bool { return r.empty && !r.young }

func (t *tx) read(name string) (record, error) {
	info, data, err := t.readFile(t.path(name))
	if err != nil {
		return record{exists: info != nil && !errors.Is(err, fs.ErrNotExist)}, fmt.Errorf("read lease: %w", err)
	}

	return record{
		exists:  true,
		owner:   decodeRecord(data),
		empty:   len(bytes.Trim(data, "\x00")) == 0,
		young:   t.node.Now.Sub(info.ModTime()).Abs() < tornAge,
		written: info.ModTime(),
	}, nil
}

// retryable reports whether reading an address file has failed in a way that another attempt may not.
func retryable(err error) bool {
	return err != nil && !errors.Is(err, fs.ErrNotExist) && !errors.Is(err, errNoRecord)
}

// outOfResources reports whether the process or the system lacks resources to read any file.
func outOfResources(err error) bool {
	return errors.Is(err, syscall.EMFILE) || errors.Is(err, syscall.ENFILE) || errors.Is(err, syscall.ENOMEM)
}

// readFile reads a file of at most the size of a record. It never follows links, and never
// blocks on a pipe. With an error, it also returns the file's information if available.
func (t *tx) readFile(path string) (fs.FileInfo, []byte, error) {
	info, err := t.sys().Lstat(path)
	if err != nil {
		return nil, nil, err
	}
	if !info.Mode().IsRegular() || info.Size() > maxRecord {
		return info, nil, fmt.Errorf("%s: %w", path, errNoRecord)
	}

	data, err := t.sys().ReadFile(path)
	return info, data, err
}
