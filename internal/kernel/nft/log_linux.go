package nft

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"slices"
	"time"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
)

// Log sends the start of the packet to the [Listener] of an nflog group, if there is one.
func Log(group uint16, prefix string) Expr {
	return expr("log", nlmsg.Bytes(unix.NFTA_LOG_GROUP, binary.BigEndian.AppendUint16(nil, group)),
		nlmsg.Text(unix.NFTA_LOG_PREFIX, prefix))
}

// Limit matches while the packets with the same value of the field stay within a rate. It keeps their state in a set
// with a timeout, and does not match if that is full. [Rule.Equal] ignores the rate, so name it in the comment.
func Limit(set string, f Field, r Rate) Expr {
	wide := func(kind uint16, n uint32) []byte {
		return nlmsg.Bytes(kind, binary.BigEndian.AppendUint64(nil, uint64(n)))
	}
	return remember(set, []Field{f}, nlmsg.Nest(unix.NFTA_DYNSET_EXPR,
		nlmsg.Text(unix.NFTA_EXPR_NAME, "limit"),
		nlmsg.Nest(unix.NFTA_EXPR_DATA,
			wide(unix.NFTA_LIMIT_RATE, r.PerSecond), wide(unix.NFTA_LIMIT_UNIT, 1),
			nlmsg.Number(unix.NFTA_LIMIT_BURST, r.Burst), nlmsg.Number(unix.NFTA_LIMIT_TYPE, unix.NFT_LIMIT_PKTS))))
}

// These are constants of linux/netfilter/nfnetlink_log.h, which x/sys lacks.
const (
	logPacket = unix.NFNL_SUBSYS_ULOG << 8
	logConfig = logPacket + 1

	logPayload, logPrefix, logSequence = 9, 10, 12 // of a packet

	logCommand, logMode, logTimeout, logFlags = 1, 2, 4, 6 // of a configuration
	logBind, logCopyPacket, logNumbered       = 1, 2, 1    // their values
)

const (
	loggedBytes = 256                    // of each packet; they hold the headers
	logDelay    = 100 * time.Millisecond // the kernel collects packets for one datagram
)

// A Listener receives the packets of one nflog group.
type Listener struct {
	file *os.File
	next uint32 // the sequence number of the next packet
}

// Listen binds a group in the namespace of the calling thread. If the kernel lacks nfnetlink_log, the error matches
// [errors.ErrUnsupported].
func Listen(group uint16) (*Listener, error) {
	socket, err := nlmsg.OpenNetfilter(nil)
	if err != nil {
		return nil, err
	}

	err = socket.Ask(logConfig, unix.NLM_F_ACK, slices.Concat(
		binary.BigEndian.AppendUint16([]byte{unix.AF_UNSPEC, unix.NFNETLINK_V0}, group),
		nlmsg.Bytes(logCommand, []byte{logBind}),
		nlmsg.Bytes(logMode, append(binary.BigEndian.AppendUint32(nil, loggedBytes), logCopyPacket, 0)),
		nlmsg.Number(logTimeout, uint32(logDelay/(10*time.Millisecond))),
		nlmsg.Bytes(logFlags, binary.BigEndian.AppendUint16(nil, logNumbered)),
	), func([]byte) {})
	switch {
	case errors.Is(err, unix.EPERM), errors.Is(err, unix.EBUSY):
		err = fmt.Errorf("another program uses it, or CAP_NET_ADMIN is missing: %w", err)
	case errors.Is(err, unix.EINVAL), errors.Is(err, unix.EOPNOTSUPP):
		err = fmt.Errorf("kernel without nfnetlink_log: %w", errors.ErrUnsupported)
	case err == nil:
		err = unix.SetNonblock(socket.FD, true)
	}
	if err != nil {
		socket.Close()
		return nil, fmt.Errorf("listen to group %d of nflog: %w", group, err)
	}

	return &Listener{file: os.NewFile(uintptr(socket.FD), "nflog")}, nil
}

// Close frees the group, after Run has returned.
func (l *Listener) Close() { _ = l.file.Close() }

// Run passes each packet to take. It returns nil when ctx ends.
func (l *Listener) Run(ctx context.Context, take func(Logged)) error {
	defer context.AfterFunc(ctx, func() { _ = l.file.SetReadDeadline(time.Now()) })()

	datagram := make([]byte, 16<<10) // the kernel fills up to 8 kB
	for {
		n, err := l.file.Read(datagram)
		switch {
		case ctx.Err() != nil:
			return nil
		case errors.Is(err, unix.ENOBUFS): // the sequence numbers show how many are lost
			continue
		case err != nil:
			return err
		}

		for m := range nlmsg.Messages(datagram[:n]) {
			if m.Kind == logPacket && len(m.Data) >= 4 {
				take(l.decode(m.Data[4:])) // after the struct nfgenmsg
			}
		}
	}
}

func (l *Listener) decode(attrs nlmsg.Attrs) Logged {
	packet := Logged{Prefix: attrs.Get(logPrefix).Text()}
	if number := attrs.Get(logSequence); number != nil { // a packet may arrive between the parts of the configuration
		packet.Lost = number.Number() - l.next
		l.next = number.Number() + 1
	}
	packet.decode(attrs.Get(logPayload))
	return packet
}
