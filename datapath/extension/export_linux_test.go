package extension

import "github.com/cilium/ebpf"

// OwnMaps returns the maps that a server would give to the programs for slots. It needs no kernel with freplace.
func OwnMaps(s Server) (map[string]*ebpf.Map, error) {
	svc, err := newService(s)
	if err != nil {
		return nil, err
	}

	own, err := svc.openOwnMaps()
	if err != nil {
		return nil, err
	}
	defer own.handover.Close()
	return own.maps, own.handover.CatchUp()
}
