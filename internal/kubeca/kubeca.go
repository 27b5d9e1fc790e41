package kubeca

import (
	"fmt"
	"os"

	"k8s.io/client-go/rest"
)

// Load returns a copy of config with the current content of CAFile in CAData, unless CAData is set. Call it for each new
// client: some versions of client-go cache the file by its name.
//
// An empty file is an error, because client-go would trust the CAs of the system. The file may be empty only while it is
// written, so a running source keeps its client or retries.
func Load(config *rest.Config) (*rest.Config, error) {
	config = rest.CopyConfig(config)
	if config.CAFile == "" || len(config.CAData) > 0 {
		return config, nil
	}
	data, err := os.ReadFile(config.CAFile)
	if err != nil {
		return nil, err
	}
	if len(data) == 0 {
		return nil, fmt.Errorf("CAFile=%q: the file is empty; write the CA of the cluster to it", config.CAFile)
	}
	config.CAFile, config.CAData = "", data
	return config, nil
}
