package nft

import (
	"encoding/binary"
	"time"
)

// SignatureSet is the set in which [Batch.Sign] records commits. Declare it with [Signatures].
const SignatureSet = "commits"

// Signatures returns the declaration of [SignatureSet]. An element only has to last until the next poll.
func Signatures() Set {
	return Set{Type: SetType{Timeout: 10 * time.Second, Size: 1<<16 - 1}.Of(Mark)}
}

// Sign marks a transaction as one that no watcher needs to see, such as a plugin's elements for a new pod. Otherwise it
// would make the agent read all its tables. The table's keeper must have called [Keeper.TrustSignatures].
//
// The signature is the generation that the commit starts, so it covers no other commit.
func (b *Batch) Sign() { b.signed = true }

// signAt returns the request that signs the commit after a generation. There is none if the generation is unknown.
func (b *Batch) signAt(generation uint32) []byte {
	if !b.signed || generation == 0 {
		return nil
	}

	signing := b.conn.Batch()
	signing.AddElements(SignatureSet, Element{Key: signature(generation + 1)})
	return signing.requests
}

func signature(generation uint32) []byte { return binary.NativeEndian.AppendUint32(nil, generation) }

// noteSigned lets all watchers skip the signed commits after one generation, up to another. The caller holds p.mu.
func (p *Poller) noteSigned(after, last uint32) {
	for generation := after + 1; generation <= last; generation++ {
		if !p.own.has(generation) && !p.findSignature(generation) {
			return // the watchers have to read their tables anyway
		}
	}
}

// findSignature reports whether a watched table has the signature of a commit, and then records it as our own.
func (p *Poller) findSignature(generation uint32) bool {
	for w := range p.watchers {
		if !w.trusts {
			continue
		}

		found, _ := p.conn.Beside(w.conn.Family, w.conn.Name).Find(SignatureSet, signature(generation))
		if len(found) > 0 {
			w.mu.Lock()
			w.written = true
			w.mu.Unlock()

			p.own.add(generation, w)
			return true
		}
	}
	return false
}
