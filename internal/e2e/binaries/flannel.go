package binaries

import "context"

// EnsureFlannel is [Ensure] for the programs of flannel, which only one long test needs:
//
//	flannel/{flannel,install_conf,plugin}
//
// The first is flanneld. It needs a C compiler, and the C library of this machine.
func EnsureFlannel(ctx context.Context, o Options) (*Set, error) {
	const module, flannel = e2e + "/flannel", "github.com/flannel-io/flannel"
	repository, err := findRepository()
	if err != nil {
		return nil, err
	}
	return ensure(ctx, repository, []part{{
		name: "flannel", module: module, inputs: []string{module}, cgo: true,
		packages: []string{flannel, flannel + "/cmd/install_conf", "./plugin"},
	}}, o)
}
