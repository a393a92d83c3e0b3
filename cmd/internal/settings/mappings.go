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

// entriesOf returns the limits in the mapping with the given key. Their Keys are their names in that mapping.
func entriesOf(key string) (limits []unstable.NumericSetting) {
	for _, l := range unstable.NumericSettings {
		if name, isEntry := strings.CutPrefix(l.Key, key+": "); isEntry {
			l.Key = name
			limits = append(limits, l)
		}
	}
	return limits
}

// tenantQuotaSetting returns the setting tenant_quota, whose limits have the names and the syntax of the flags of
// `felix tenant quota`.
func tenantQuotaSetting() Setting {
	return Setting{
		Key: "tenant_quota", Default: "as listed under Limits", AllowedValues: "name=limit, ...", isMapping: true,
		Help: "default quota of every tenant, with the names and values of the flags of `felix tenant quota` " +
			"except deliver-bytes, such as streams=100, stored-bytes=1TiB, keys=unlimited; " +
			"a broker with only one tenant applies only the publish rates",
		parseAndSet: mappingParser(entriesOf("tenant_quota"), setQuotaLimit),
	}
}

// mappingSetting returns a setting that holds several numeric limits.
func mappingSetting(key string) Setting {
	limits := entriesOf(key)
	var defaults, help []string
	for _, l := range limits {
		defaults = append(defaults, l.Key+"="+l.Default)
		help = append(help, fmt.Sprintf("%s (%s): %s", l.Key, l.Range, l.Description))
	}
	return Setting{
		Key: key, Default: strings.Join(defaults, ", "), AllowedValues: "name=limit, ...", isMapping: true,
		Help: strings.Join(help, "; "),
		parseAndSet: mappingParser(limits, func(c *broker.Config, l unstable.NumericSetting, text string) error {
			if err := l.Set(c, text); err != nil {
				return fmt.Errorf("for %s, %w", l.Key, err)
			}
			return nil
		}),
	}
}

// mappingParser returns a parser for comma-separated name=limit pairs, which calls set for each pair.
func mappingParser(
	limits []unstable.NumericSetting, set func(c *broker.Config, l unstable.NumericSetting, text string) error,
) func(*broker.Config, string) error {
	var names []string
	for _, l := range limits {
		names = append(names, l.Key)
	}
	return func(c *broker.Config, value string) error {
		isSet := map[string]bool{}
		for entry := range strings.SplitSeq(value, ",") {
			name, text, _ := strings.Cut(strings.TrimSpace(entry), "=")
			i := slices.Index(names, name)
			if i < 0 || isSet[name] {
				return fmt.Errorf("give a limit at most once for each of %s", strings.Join(names, ", "))
			}
			isSet[name] = true
			if err := set(c, limits[i], text); err != nil {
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
			l.Key, strings.TrimSuffix(l.Range, ", 0 = off"))
	}
	return nil
}
