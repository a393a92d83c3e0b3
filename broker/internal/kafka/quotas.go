package kafka

import (
	"context"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/rbac"
)

// The types of entity that can have a quota in Kafka.
const (
	quotaEntityUser     = "user"
	quotaEntityClientID = "client-id"
	quotaEntityIP       = "ip"
)

// describeClientQuotas reports the tenant's byte rates as the quota of the default user, because they apply to every
// client of the tenant. The other limits of a tenant have no counterpart among Kafka's quotas.
func (a *operatorAPI) describeClientQuotas(
	_ context.Context, req *kmsg.DescribeClientQuotasRequest,
) (*kmsg.DescribeClientQuotasResponse, error) {
	response := kmsg.NewPtrDescribeClientQuotasResponse()
	err := a.client.authorizeView(rbac.KafkaClusterDescribeConfigs)
	if err == nil {
		err = checkQuotaFilter(req.Components)
	}
	if err != nil {
		response.ErrorCode, response.ErrorMessage = adminErrorCode(err), errorMessage(err)
		return response, nil
	}
	entry := kmsg.DescribeClientQuotasResponseEntry{
		Entity: []kmsg.DescribeClientQuotasResponseEntryEntity{{Type: quotaEntityUser}},
	}
	add := func(key string, bytesPerSec int64) {
		if bytesPerSec > 0 {
			value := kmsg.DescribeClientQuotasResponseEntryValue{Key: key, Value: float64(bytesPerSec)}
			entry.Values = append(entry.Values, value)
		}
	}
	publishBytesPerSec, deliverBytesPerSec := a.service.ByteRates(a.client.session.Tenant)
	add("consumer_byte_rate", deliverBytesPerSec)
	add("producer_byte_rate", publishBytesPerSec)
	response.Entries = []kmsg.DescribeClientQuotasResponseEntry{} // null would indicate an error
	if len(entry.Values) > 0 && matchesDefaultUser(req) {
		response.Entries = append(response.Entries, entry)
	}
	return response, nil
}

// checkQuotaFilter rejects the filters that Kafka rejects, with the same codes.
func checkQuotaFilter(components []kmsg.DescribeClientQuotasRequestComponent) error {
	seen := make(map[string]bool)
	for _, component := range components {
		kind, match := component.EntityType, component.MatchType
		switch {
		case kind == "" || seen[kind]:
			return adminErrorf(codeInvalidRequest, "the entity type %q is empty or repeated; name each type once", kind)
		case kind != quotaEntityUser && kind != quotaEntityClientID && kind != quotaEntityIP:
			return adminErrorf(codeUnsupportedVersion, "the entity type is %.40q; use user, client-id or ip", kind)
		case match < kmsg.QuotasMatchTypeExact || match > kmsg.QuotasMatchTypeAny:
			return adminErrorf(codeInvalidRequest, "the match type for %s is %d; use 0, 1 or 2", kind, match)
		case (match == kmsg.QuotasMatchTypeExact) != (component.Match != nil):
			return adminErrorf(codeInvalidRequest, "give a name for %s with an exact match, and only then", kind)
		}
		seen[kind] = true
	}
	if seen[quotaEntityIP] && len(seen) > 1 {
		return adminErrorf(codeInvalidRequest, "the entity type ip cannot be combined with others; ask for it separately")
	}
	return nil
}

// matchesDefaultUser reports whether a valid filter selects the entity that consists of the default user.
func matchesDefaultUser(req *kmsg.DescribeClientQuotasRequest) bool {
	if len(req.Components) == 0 {
		return !req.Strict
	}
	first := req.Components[0]
	return len(req.Components) == 1 && first.EntityType == quotaEntityUser && first.MatchType != kmsg.QuotasMatchTypeExact
}
