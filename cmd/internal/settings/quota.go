package settings

import (
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"

	"github.com/dustin/go-humanize"

	"felix/broker"
	"felix/broker/rbac"
	"felix/broker/unstable"
)

// ParseQuotaLimit parses a number such as 100, 50k or 10MiB, "default" or "unlimited" as a field of rbac.Quota.
func ParseQuotaLimit(text string) (limit int64, ok bool) {
	switch text {
	case "default":
		return 0, true
	case "unlimited":
		return rbac.Unlimited, true
	}
	n, err := humanize.ParseBytes(text)
	return int64(n), err == nil && n <= math.MaxInt64
}

// tenantQuotaSetting returns the setting tenant_quota, whose limits have the names and the syntax of the flags of
// `felix tenant quota`.
func tenantQuotaSetting() Setting {
	limits := slices.DeleteFunc(slices.Clone(unstable.NumericSettings),
		func(n unstable.NumericSetting) bool { return n.Quota == "" })
	var names []string
	for _, l := range limits {
		names = append(names, l.Quota)
	}
	return Setting{
		Key: "tenant_quota", Default: "as listed under Limits", AllowedValues: "name=limit, ...",
		Help: "default quota of every tenant, with the names and values of the flags of `felix tenant quota`, " +
			"such as streams=100, stored-bytes=1TiB, keys=unlimited; " +
			"a broker with only one tenant applies only the publish rates",
		parseAndSet: listParser(names, func(c *broker.Config, i int, text string) error {
			return setQuotaLimit(c, limits[i], text)
		}),
	}
}

// mergedSetting returns the setting that holds the numeric settings whose MergedInto names it.
func mergedSetting(key string) Setting {
	var limits []unstable.NumericSetting
	var names, defaults, help []string
	for _, l := range unstable.NumericSettings {
		if name, ok := strings.CutPrefix(l.MergedInto, key+": "); ok {
			limits = append(limits, l)
			names = append(names, name)
			defaults = append(defaults, name+"="+l.Default)
			help = append(help, fmt.Sprintf("%s (%s): %s", name, l.Range, l.Description))
		}
	}
	return Setting{
		Key: key, Default: strings.Join(defaults, ", "), AllowedValues: "name=limit, ...",
		Help: strings.Join(help, "; "),
		parseAndSet: listParser(names, func(c *broker.Config, i int, text string) error {
			if err := limits[i].Set(c, text); err != nil {
				return fmt.Errorf("for %s, %w", names[i], err)
			}
			return nil
		}),
	}
}

// listParser returns a parser for comma-separated name=limit pairs. It calls set with the index of each name.
func listParser(
	names []string, set func(c *broker.Config, i int, text string) error,
) func(*broker.Config, string) error {
	return func(c *broker.Config, value string) error {
		isSet := map[string]bool{}
		for entry := range strings.SplitSeq(value, ",") {
			name, text, _ := strings.Cut(strings.TrimSpace(entry), "=")
			i := slices.Index(names, name)
			if i < 0 || isSet[name] {
				return fmt.Errorf("give name=limit at most once for each of %s", strings.Join(names, ", "))
			}
			isSet[name] = true
			if err := set(c, i, text); err != nil {
				return err
			}
		}
		return nil
	}
}

// setQuotaLimit parses one limit of tenant_quota and stores it in c.
func setQuotaLimit(c *broker.Config, l unstable.NumericSetting, text string) error {
	limit, ok := ParseQuotaLimit(text)
	number := strconv.FormatInt(max(limit, 0), 10) // The table of limits spells "unlimited" as 0.
	if limit == 0 {
		number = l.Default
	}
	if !ok || l.Set(c, number) != nil {
		return fmt.Errorf("give %s as default, unlimited or a number from %s",
			l.Quota, strings.TrimSuffix(l.Range, ", 0 = off"))
	}
	return nil
}

// setTenantQuotas parses a comma-separated list of tenant=bytes/records quotas, each per second,
// and replaces the per-tenant quotas in c.
func setTenantQuotas(c *broker.Config, value string) error {
	c.Quotas.Tenants = nil
	if value == "" {
		return nil
	}
	list := map[string]broker.Quota{}
	for word := range strings.SplitSeq(value, ",") {
		tenant, quota, _ := strings.Cut(strings.TrimSpace(word), "=")
		size, records, ok := strings.Cut(quota, "/")
		n, err := unstable.ParseSize(size)
		m, err2 := strconv.ParseInt(records, 10, 64)
		if !ok || tenant == "" || err != nil || err2 != nil {
			return fmt.Errorf("invalid quota %q; give comma-separated tenant=bytes/records entries, "+
				"for example orders=10MiB/5000,audit=0/100, where 0 means unlimited", word)
		}
		if _, duplicate := list[tenant]; duplicate {
			return fmt.Errorf("tenant %s is listed twice; give one quota per tenant", tenant)
		}
		list[tenant] = broker.Quota{BytesPerSec: n, MsgsPerSec: m}
	}
	c.Quotas.Tenants = list
	return nil
}
