package adminapi

import (
	"cmp"
	"context"
	"maps"
	"math"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/kafka/codes"
	"felix/broker/internal/service"
	"felix/broker/kafkaacl"
	"felix/broker/rbac"
)

// The types of entity that can have a quota in Kafka.
const (
	quotaEntityUser     = "user"
	quotaEntityClientID = "client-id"
	quotaEntityIP       = "ip"
)

// The keys of the quotas that felix has.
const (
	producerByteRate = "producer_byte_rate"
	consumerByteRate = "consumer_byte_rate"
)

var alterQuotasRequirement = rbac.Requirement{Actions: rbac.TenantManage, ObjectKind: "tenant", AllowOperator: true}

// DescribeClientQuotas reports the quotas of identities as those of users. Where rbac.DefaultIdentity has no rate, the
// default user has the tenant's rate, because that applies to every client of the tenant.
func (a *API) DescribeClientQuotas(
	ctx context.Context, req *kmsg.DescribeClientQuotasRequest,
) (*kmsg.DescribeClientQuotasResponse, error) {
	response := kmsg.NewPtrDescribeClientQuotasResponse()
	err := a.Client.AuthorizeView(rbac.KafkaClusterDescribeConfigs)
	if err == nil {
		err = checkQuotaFilter(req.Components)
	}
	if err == nil {
		err = a.Client.Session.AwaitCatalog()
	}
	if err != nil {
		response.ErrorCode, response.ErrorMessage = codes.OfAdmin(err), codes.Message(err)
		return response, nil
	}
	quotas := map[string]rbac.IdentityQuota{}
	maps.Copy(quotas, a.Client.Session.Access().IdentityQuotas)
	publishBytesPerSec, deliverBytesPerSec := a.Service.ByteRates(a.Client.Session.Tenant)
	quotas[rbac.DefaultIdentity] = rbac.IdentityQuota{
		PublishBytesPerSec: cmp.Or(quotas[rbac.DefaultIdentity].PublishBytesPerSec, publishBytesPerSec),
		DeliverBytesPerSec: cmp.Or(quotas[rbac.DefaultIdentity].DeliverBytesPerSec, deliverBytesPerSec),
	}
	response.Entries = []kmsg.DescribeClientQuotasResponseEntry{} // null would indicate an error
	sizeBytes := 0
	for _, principal := range slices.Sorted(maps.Keys(quotas)) {
		entry := newQuotaEntry(principal, quotas[principal])
		if len(entry.Values) > 0 && matchesUser(req, entry.Entity[0].Name) {
			response.Entries = append(response.Entries, entry)
			sizeBytes += describedUserBytes + len(principal)
		}
	}
	return response, a.Resources.AwaitResponseBudget(ctx, sizeBytes)
}

func newQuotaEntry(principal string, quota rbac.IdentityQuota) kmsg.DescribeClientQuotasResponseEntry {
	user := kmsg.DescribeClientQuotasResponseEntryEntity{Type: quotaEntityUser}
	if principal != rbac.DefaultIdentity {
		user.Name = new(strings.TrimPrefix(principal, rbac.UserSubjectPrefix))
	}
	entry := kmsg.DescribeClientQuotasResponseEntry{Entity: []kmsg.DescribeClientQuotasResponseEntryEntity{user}}
	add := func(key string, bytesPerSec int64) {
		if bytesPerSec == rbac.Unlimited {
			bytesPerSec = math.MaxInt64 // Kafka's default
		}
		if bytesPerSec > 0 {
			value := kmsg.DescribeClientQuotasResponseEntryValue{Key: key, Value: float64(bytesPerSec)}
			entry.Values = append(entry.Values, value)
		}
	}
	add(consumerByteRate, quota.DeliverBytesPerSec)
	add(producerByteRate, quota.PublishBytesPerSec)
	return entry
}

func (a *API) AlterClientQuotas(
	ctx context.Context, req *kmsg.AlterClientQuotasRequest,
) (*kmsg.AlterClientQuotasResponse, error) {
	session, admin := a.Client.Session, NewRequest(ctx, a.Client)
	requestErr := session.Authorize(&alterQuotasRequirement, rbac.ObjectAt(session.Tenant))
	response := kmsg.NewPtrAlterClientQuotasResponse()
	for _, entry := range req.Entries {
		var change *rbac.IdentityQuotaChange
		err := cmp.Or(requestErr, admin.BeginItem())
		if err == nil {
			change, err = parseQuotaChange(entry)
		}
		if err == nil && !req.ValidateOnly {
			err = session.ChangeAccess(rbac.Change{IdentityQuota: change, MayPrecedeIdentity: true})
		}
		result := kmsg.AlterClientQuotasResponseEntry{ErrorCode: accessErrorCode(err), ErrorMessage: codes.Message(err)}
		for _, e := range entry.Entity {
			result.Entity = append(result.Entity, kmsg.AlterClientQuotasResponseEntryEntity{Type: e.Type, Name: e.Name})
		}
		response.Entries = append(response.Entries, result)
	}
	return response, nil
}

func parseQuotaChange(entry kmsg.AlterClientQuotasRequestEntry) (_ *rbac.IdentityQuotaChange, err error) {
	if len(entry.Entity) != 1 || entry.Entity[0].Type != quotaEntityUser {
		return nil, codes.Errorf(codes.InvalidRequest,
			"felix has no quotas for client IDs or addresses; name only a user")
	}
	change := &rbac.IdentityQuotaChange{Principal: rbac.DefaultIdentity}
	if name := entry.Entity[0].Name; name != nil {
		change.Principal, err = kafkaacl.SubjectOfUser(*name)
		if err != nil {
			return nil, codes.Errorf(codes.InvalidRequest, "%v", err)
		}
	}
	for _, op := range entry.Ops {
		rate := new(int64)
		switch {
		case op.Key == producerByteRate && change.PublishBytesPerSec == nil:
			change.PublishBytesPerSec = rate
		case op.Key == consumerByteRate && change.DeliverBytesPerSec == nil:
			change.DeliverBytesPerSec = rate
		default:
			return nil, codes.Errorf(codes.InvalidRequest,
				"the quota %.40q is repeated or not supported; use %s and %s",
				op.Key, producerByteRate, consumerByteRate)
		}
		switch {
		case op.Remove:
		case op.Value > service.MaxQuotaRate:
			*rate = rbac.Unlimited
		case op.Value >= 1:
			*rate = int64(op.Value)
		default:
			return nil, codes.Errorf(codes.InvalidRequest, "%s is %v; give at least 1 byte per second", op.Key,
				op.Value)
		}
	}
	return change, nil
}

// checkQuotaFilter rejects the filters that Kafka rejects, with the same codes.
func checkQuotaFilter(components []kmsg.DescribeClientQuotasRequestComponent) error {
	seen := make(map[string]bool)
	for _, component := range components {
		kind, match := component.EntityType, component.MatchType
		switch {
		case kind == "" || seen[kind]:
			return codes.Errorf(codes.InvalidRequest, "the entity type %q is empty or repeated; name each type once",
				kind)
		case kind != quotaEntityUser && kind != quotaEntityClientID && kind != quotaEntityIP:
			return codes.Errorf(codes.UnsupportedVersion, "the entity type is %.40q; use user, client-id or ip", kind)
		case match < kmsg.QuotasMatchTypeExact || match > kmsg.QuotasMatchTypeAny:
			return codes.Errorf(codes.InvalidRequest, "the match type for %s is %d; use 0, 1 or 2", kind, match)
		case (match == kmsg.QuotasMatchTypeExact) != (component.Match != nil):
			return codes.Errorf(codes.InvalidRequest, "give a name for %s with an exact match, and only then", kind)
		}
		seen[kind] = true
	}
	if seen[quotaEntityIP] && len(seen) > 1 {
		return codes.Errorf(codes.InvalidRequest,
			"the entity type ip cannot be combined with others; ask for it separately")
	}
	return nil
}

// matchesUser reports whether a valid filter selects the entity that consists of one user. Nil is the default user.
func matchesUser(req *kmsg.DescribeClientQuotasRequest, name *string) bool {
	if len(req.Components) == 0 {
		return !req.Strict
	}
	switch first := req.Components[0]; {
	case len(req.Components) > 1 || first.EntityType != quotaEntityUser:
		return false
	case first.MatchType == kmsg.QuotasMatchTypeExact:
		return name != nil && *name == *first.Match
	default:
		return first.MatchType == kmsg.QuotasMatchTypeAny || name == nil
	}
}
