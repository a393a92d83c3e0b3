package auth

import (
	"crypto/rand"
	"testing"
	"time"

	"felix/broker/internal/base/quota"
	"felix/broker/rbac"
)

func TestRefreshTokenRotation(t *testing.T) {
	type use struct {
		token int // 0 is the first, n the successor of n-1
		after time.Duration
		want  error
	}
	provider := &rbac.Issuer{URL: "https://id.invalid"}
	for name, tt := range map[string]struct {
		groups  []string
		changes []rbac.Change
		uses    []use
	}{
		"in turn":          {uses: []use{{0, 0, nil}, {1, time.Minute, nil}, {2, time.Hour - 1, nil}, {3, time.Hour, ErrInvalidRefreshToken}}},
		"with groups":      {groups: []string{"g"}, uses: []use{{0, time.Hour - 1, nil}, {1, time.Hour, ErrInvalidRefreshToken}}},
		"one retry":        {uses: []use{{0, 0, nil}, {0, 29 * time.Second, nil}, {1, time.Minute, nil}}},
		"two retries":      {uses: []use{{0, 0, nil}, {0, 0, nil}, {0, 0, ErrRefreshTokenReplayed}}},
		"a late retry":     {uses: []use{{0, 0, nil}, {0, 30 * time.Second, ErrRefreshTokenReplayed}}},
		"an older token":   {uses: []use{{0, 0, nil}, {1, 0, nil}, {0, 0, ErrRefreshTokenReplayed}}},
		"denied":           {changes: []rbac.Change{{DenySubject: "ann"}}},
		"all revoked":      {changes: []rbac.Change{{DenySubject: "*"}}},
		"denied once":      {changes: []rbac.Change{{DenySubject: "ann"}, {DenySubject: "ann", Remove: true}}},
		"group denied":     {groups: []string{"g"}, changes: []rbac.Change{{DenySubject: "g"}, {DenySubject: "g", Remove: true}}},
		"issuer recreated": {changes: []rbac.Change{{Issuer: provider, Remove: true}, {Issuer: provider}}},
	} {
		tenant := rbac.NewTenant("t")
		tenant.Apply(&rbac.Change{Issuer: provider}, 1)
		id := rbac.Identity{Tenant: "t", Principal: "ann", Groups: tt.groups, AuthenticatedBy: provider.URL}
		id.VouchedUntilUnix = start.Add(time.Hour).Unix()
		chain, first := NewRefreshChain(tenant, id, "", maxChainSlots, [64]byte{1})
		_, otherChainToken := NewRefreshChain(tenant, id, "", maxChainSlots, [64]byte{2})
		if _, err := chain.Rotate(tenant, otherChainToken, nil, start); err != ErrInvalidRefreshToken {
			t.Errorf("%s: a token of another chain in the same slot: %v", name, err)
		}
		for _, c := range tt.changes {
			tenant.Apply(&c, tenant.Revision+1)
			tt.uses = []use{{0, 0, ErrInvalidRefreshToken}}
		}
		texts := map[int]string{0: first.Text()}
		for i, u := range tt.uses {
			token, err := ParseRefreshToken(texts[u.token])
			if err != nil {
				t.Fatal(err)
			}
			next, err := chain.Rotate(tenant, token, []byte(rand.Text()), start.Add(u.after))
			if before := texts[u.token+1]; err != u.want || err == nil && before != "" && before != next.Text() {
				t.Errorf("%s, use %d: %v, want %v and one successor", name, i, err, u.want)
			}
			texts[u.token+1] = next.Text()
		}
	}
}

func TestStoredChainOfThirtyDaysIsRejected(t *testing.T) {
	tenant := rbac.NewTenant("t")
	chain, token := NewRefreshChain(tenant, rbac.Identity{Tenant: "t", Principal: "ann"}, "", maxChainSlots, [64]byte{1})
	chain.Expires = start.Add(time.Hour)
	if _, err := chain.Rotate(tenant, token, nil, start); err != ErrInvalidRefreshToken {
		t.Errorf("got %v on the chain's last day", err)
	}
}

func TestRefreshChainsOfATenantAreLimitedByTheBudget(t *testing.T) {
	config := Config{Tenants: quota.NewTable(minChainSlots * budgetBytesPerChainSlot)}
	config.Tenants.SetShared(true)
	tenant, keys := rbac.NewTenant("t"), make(map[string]bool)
	for range 2 * minChainSlots {
		_, token := NewRefreshChain(tenant, rbac.Identity{Principal: rand.Text()}, "", config.RefreshChainSlots(), [64]byte{})
		keys[string(token.StorageKey)] = true
	}
	if len(keys) > minChainSlots {
		t.Errorf("the tenant uses %d storage keys", len(keys))
	}
}
