package plugin

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"

	"github.com/cnikit/cnikit/cni"
)

// spelledRange is a range with its bounds in both our spelling and that of whereabouts.
type spelledRange struct {
	Range
	Start string `json:"range_start"`
	End   string `json:"range_end"`
}

// checkWhereaboutsBounds refuses a range_start or range_end that has no rangeStart or rangeEnd beside it. We ignore
// those keys, and on a LAN the addresses outside them belong to other machines.
func checkWhereaboutsBounds(config []byte) error {
	if !bytes.Contains(config, []byte("range_")) {
		return nil
	}

	var c struct {
		IPAM struct {
			spelledRange
			Ranges [][]spelledRange
		}
	}
	_ = json.Unmarshal(config, &c) // it has decoded as Config, and a bound that is no string bounds nothing

	var err error
	top := c.IPAM.spelledRange
	if top.Subnet != "" || len(c.IPAM.Ranges) == 0 {
		err = top.checkIn("ipam", top.Range)
	}

	for i, set := range c.IPAM.Ranges {
		for j, r := range set {
			err = cmp.Or(err, r.checkIn(fmt.Sprintf("ipam.ranges[%d][%d]", i, j), r.Range))
			if top.Subnet == "" { // its bounds can only be meant for these ranges
				err = cmp.Or(err, top.checkIn("ipam", r.Range))
			}
		}
	}
	return err
}

// checkIn returns an error if r, which is at path, has a bound that ours lacks.
func (r spelledRange) checkIn(path string, ours Range) error {
	ignored := func(key, value string) error {
		return &cni.FieldError{
			Key: path + "." + key, Value: value,
			Reason: "is a whereabouts key that this plugin ignores, so pods would get IPs outside this bound",
			Fix:    `write the bounds as "rangeStart" and "rangeEnd", next to "subnet"`,
		}
	}

	switch {
	case r.Start != "" && ours.RangeStart == "":
		return ignored("range_start", r.Start)
	case r.End != "" && ours.RangeEnd == "":
		return ignored("range_end", r.End)
	}
	return nil
}
