package main

import (
	"errors"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/cnitest"
)

// These tests need neither root nor Linux.

// fakePod has only the sysctls that it starts with, like a kernel.
type fakePod map[string]string

func (p fakePod) Sysctl(key string) (string, error) {
	if p[key] == "" {
		return "", errors.ErrUnsupported
	}
	return p[key], nil
}

func (p fakePod) SetSysctl(key, value string) (bool, error) {
	old, err := p.Sysctl(key)
	if err == nil {
		p[key] = value
	}
	return old != p[key], err
}

func TestApplyAndVerify(t *testing.T) {
	c := config{Sysctls: map[string]string{"net.a": "1", "net.b": "2  3"}}
	pod := fakePod{"net.a": "0", "net.b": "0", "net.c": "0"}
	require.NoError(t, c.apply(pod))
	require.Equal(t, fakePod{"net.a": "1", "net.b": "2  3", "net.c": "0"}, pod)

	require.NoError(t, c.verify(fakePod{"net.a": "1", "net.b": "2 3"}))
	require.ErrorContains(t, c.verify(fakePod{"net.a": "0", "net.b": "2 3"}), "net.a")
	require.ErrorContains(t, c.verify(fakePod{"net.a": "1", "net.b": "2 4"}), "net.b")

	require.ErrorIs(t, c.apply(fakePod{}), errors.ErrUnsupported)
	require.ErrorIs(t, c.verify(fakePod{}), errors.ErrUnsupported)
}

// The installer validates a configuration with STATUS.
func TestStatusRejectsBadConfigurations(t *testing.T) {
	for _, config := range []string{`{}`, `{"sysctls": {"vm.swappiness": "1"}}`, `{"sysctls": {"net.a": " "}}`} {
		_, err := cnitest.Invoke(t, plugin().Handler(), cni.Invocation{Command: cni.CommandStatus, Config: []byte(config)})
		require.ErrorContains(t, err, "sysctls", config)
		require.Equal(t, cni.CodeInvalidConfig, cni.AsError(err).Code, config)
	}
}

func TestAddNeedsAnEarlierPlugin(t *testing.T) {
	_, err := cnitest.Invoke(t, plugin().Handler(), cni.Invocation{Config: []byte(conf)})
	require.ErrorContains(t, err, "prevResult")
	require.Equal(t, cni.CodeInvalidConfig, cni.AsError(err).Code)
}
