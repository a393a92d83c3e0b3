package broker

import (
	"context"
	"fmt"
	"os"

	"felix/netio/localpeer"
)

// admitsOnlyOwner reports whether only the broker's user and root may use the broker while it has no identities. An
// in-memory network needs no check, because only this process can reach it.
func (a *authenticator) admitsOnlyOwner() bool {
	c := &a.config
	return c.Auth == "" && !c.InsecureOpen && !c.reachableRemotely && localpeer.IsSupported && !a.network.InMemory()
}

// guardListeners must be called before the first listener opens. The admin listener accepts connections before the
// broker knows whether it has identities.
func (a *authenticator) guardListeners() {
	if a.admitsOnlyOwner() {
		a.localGuard.Admit(0, os.Geteuid())
	}
}

// checkAnonymous implements auth.Config.CheckAnonymous.
func (a *authenticator) checkAnonymous(ctx context.Context) error {
	err := localpeer.Verdict(ctx)
	if err == nil || !a.admitsOnlyOwner() {
		return nil
	}
	return fmt.Errorf("this broker has no identities yet, so it admits only root and its own user %d, but %w; "+
		"run the client as one of them, or ask one of them for a key (felix key create NAME --role ROLE)",
		os.Geteuid(), err)
}
