package extensiontest

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/encoding/prototext"

	"github.com/cnikit/cnikit/datapath/extension/internal/wire"
)

func TestTheRelayOfANodeTranslatesEveryPin(t *testing.T) {
	const pin = "/sys/fs/bpf/pin"
	objects := func() map[string]*wire.Object {
		return map[string]*wire.Object{"pinned": {PinPath: pin}, "byID": {Id: 1}}
	}
	request := &wire.InstrumentRequest{
		Pins: pin, MapDir: pin, ObjectMaps: objects(), PreviousMaps: objects(), Collection: &wire.Collection{Maps: objects()},
		Hooks: []*wire.Slot{{PinPath: pin, AttachTarget: &wire.AttachTarget{PinPath: pin}}},
	}
	pins := strings.Count(prototext.Format(request), pin)

	nodeRelay{root: "/node"}.translate(request)
	require.Equal(t, pins, strings.Count(prototext.Format(request), "/node"+pin))
	require.Empty(t, request.ObjectMaps["byID"].PinPath)
}
