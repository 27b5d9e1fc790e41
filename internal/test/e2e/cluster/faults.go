package cluster

import (
	"context"
	"errors"
	"os"
	"syscall"
)

// KillAPIServer sends SIGKILL to the API server and waits for its end.
func (c *Cluster) KillAPIServer(ctx context.Context) error {
	return c.control.api.end(ctx, syscall.SIGKILL)
}

// StartAPIServer starts the API server after KillAPIServer and waits until it is ready.
func (c *Cluster) StartAPIServer(ctx context.Context) error {
	if err := c.control.startAPI(); err != nil {
		return err
	}
	return c.control.awaitAPI(ctx, "/readyz")
}

// SignalAPIServer sends a signal, such as SIGSTOP.
func (c *Cluster) SignalAPIServer(s syscall.Signal) error { return c.control.api.cmd.Process.Signal(s) }

// ChangeCertificate gives the API server a certificate of a new authority, and waits until it is in
// use. Earlier results of [Cluster.Config] cannot open connections any more.
func (c *Cluster) ChangeCertificate(ctx context.Context) error {
	if err := c.control.certify(); err != nil {
		return err
	}
	return c.control.awaitAPI(ctx, "/readyz")
}

// BackUpStore copies the data of etcd into a directory, as a crash would leave them.
func (c *Cluster) BackUpStore(dir string) error {
	etcd := c.control.etcd.cmd.Process
	if err := etcd.Signal(syscall.SIGSTOP); err != nil {
		return err
	}
	return errors.Join(os.CopyFS(dir, os.DirFS(c.control.store())), etcd.Signal(syscall.SIGCONT))
}

// RestoreStore kills etcd and the API server, and starts them with the data of BackUpStore. With an
// empty directory all data are lost.
func (c *Cluster) RestoreStore(ctx context.Context, dir string) error {
	p := c.control
	if err := p.etcd.end(ctx, syscall.SIGKILL); err != nil {
		return err
	}
	if err := p.api.end(ctx, syscall.SIGKILL); err != nil {
		return err
	}
	if err := os.RemoveAll(p.store()); err != nil {
		return err
	}
	if err := os.CopyFS(p.store(), os.DirFS(dir)); err != nil {
		return err
	}
	if err := p.startStore(); err != nil {
		return err
	}
	return p.awaitAPI(ctx, "/readyz")
}
