package ruleset

import (
	"errors"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

const (
	// MaxElements is the limit for one transaction: in a user namespace, a socket buffer holds only about 400 kB.
	MaxElements = 500

	// attempts is the maximum number of attempts for a change when another process changes the same elements.
	attempts = 20
)

// An Element is an element with the name of its set.
type Element struct {
	Set string
	nft.Element
}

// Queue adds elements to a transaction; change is a method such as [nft.Batch.AddElements].
func Queue(elements []Element, change func(set string, _ ...nft.Element)) {
	bySet := map[string][]nft.Element{}
	for _, e := range elements {
		bySet[e.Set] = append(bySet[e.Set], e.Element)
	}

	for name, all := range bySet {
		change(name, all...)
	}
}

// Converge calls plan, which reads the table, then deletes and adds the elements that it returns, in their order.
// It repeats both if another process has changed one of them first.
func Converge(c *nft.Conn, plan func() (out, in []Element, err error)) error {
	return retry(func() error {
		out, in, err := plan()
		for err == nil && len(out)+len(in) > 0 {
			outs := min(len(out), MaxElements)
			ins := min(len(in), MaxElements-outs) // additions wait for all deletions, with which they may conflict

			b := c.Batch()
			Queue(out[:outs], b.DeleteElements)
			Queue(in[:ins], b.AddElements)
			err = b.Commit()

			out, in = out[outs:], in[ins:]
		}
		return err
	})
}

// Change calls prepare, which reads the table and fills a transaction. It repeats both if the transaction fails because
// another process has changed one of the objects first.
func Change(c *nft.Conn, prepare func(*nft.Batch) error) error {
	return retry(func() error {
		b := c.Batch()
		if err := prepare(b); err != nil {
			return err
		}
		return b.Commit()
	})
}

// retry repeats attempt while its error suggests that another process has changed the same objects.
func retry(attempt func() error) (err error) {
	conflicts := []error{unix.ENOENT, unix.EEXIST, unix.ENOTEMPTY, unix.ERESTART}
	for range attempts {
		err = attempt()
		if !slices.ContainsFunc(conflicts, func(errno error) bool { return errors.Is(err, errno) }) {
			break
		}
	}
	return err
}
