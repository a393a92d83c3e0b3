package kafkaacl

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/rbac"
	"felix/wal/record"
)

// An ACL is one of Kafka's ACL bindings.
type ACL struct {
	ResourceType kmsg.ACLResourceType
	ResourceName string
	PatternType  kmsg.ACLResourcePatternType
	Principal    string // such as "User:alice"
	Host         string
	Operation    kmsg.ACLOperation
	Permission   kmsg.ACLPermissionType
}

const (
	wildcard        = "*"
	clusterName     = "kafka-cluster"
	principalPrefix = "User:"

	literal  = kmsg.ACLResourcePatternTypeLiteral
	prefixed = kmsg.ACLResourcePatternTypePrefixed

	// maxNameBytes limits the name of a resource, so that the rule's object stays within the limit of package rbac.
	maxNameBytes = 750
)

// A resourceType describes the rules for one type of Kafka resource.
type resourceType struct {
	objectKind string
	actions    map[kmsg.ACLOperation]rbac.Action
}

var resourceTypes = map[kmsg.ACLResourceType]resourceType{
	kmsg.ACLResourceTypeTopic: {"topic", map[kmsg.ACLOperation]rbac.Action{
		kmsg.ACLOperationRead:            rbac.KafkaTopicRead,
		kmsg.ACLOperationWrite:           rbac.KafkaTopicWrite,
		kmsg.ACLOperationCreate:          rbac.KafkaTopicCreate,
		kmsg.ACLOperationDelete:          rbac.KafkaTopicDelete,
		kmsg.ACLOperationAlter:           rbac.KafkaTopicAlter,
		kmsg.ACLOperationDescribe:        rbac.KafkaTopicDescribe,
		kmsg.ACLOperationDescribeConfigs: rbac.KafkaTopicDescribeConfigs,
		kmsg.ACLOperationAlterConfigs:    rbac.KafkaTopicAlterConfigs,
		kmsg.ACLOperationAll:             rbac.KafkaTopicAll,
	}},
	kmsg.ACLResourceTypeGroup: {"kafka-group", map[kmsg.ACLOperation]rbac.Action{
		kmsg.ACLOperationRead:     rbac.KafkaGroupRead,
		kmsg.ACLOperationDelete:   rbac.KafkaGroupDelete,
		kmsg.ACLOperationDescribe: rbac.KafkaGroupDescribe,
		kmsg.ACLOperationAll:      rbac.KafkaGroupAll,
	}},
	kmsg.ACLResourceTypeTransactionalId: {"transaction", map[kmsg.ACLOperation]rbac.Action{
		kmsg.ACLOperationWrite:    rbac.KafkaTransactionWrite,
		kmsg.ACLOperationDescribe: rbac.KafkaTransactionDescribe,
		kmsg.ACLOperationAll:      rbac.KafkaTransactionAll,
	}},
	kmsg.ACLResourceTypeCluster: {"namespace", map[kmsg.ACLOperation]rbac.Action{
		kmsg.ACLOperationCreate:          rbac.KafkaClusterCreate,
		kmsg.ACLOperationDescribe:        rbac.KafkaClusterDescribe,
		kmsg.ACLOperationDescribeConfigs: rbac.KafkaClusterDescribeConfigs,
		kmsg.ACLOperationIdempotentWrite: rbac.KafkaClusterIdempotentWrite,
	}},
}

// A meaning is the resource type and operation for which an action stands, if it is granted on objectKind.
type meaning struct {
	objectKind   string
	resourceType kmsg.ACLResourceType
	operation    kmsg.ACLOperation
}

// meanings holds the actions that FromRule shows, by name.
var meanings = func() map[string]meaning {
	all := map[string]meaning{
		"stream.publish":    {"stream", kmsg.ACLResourceTypeTopic, kmsg.ACLOperationWrite},
		"stream.subscribe":  {"stream", kmsg.ACLResourceTypeTopic, kmsg.ACLOperationRead},
		"stream.manage":     {"stream", kmsg.ACLResourceTypeTopic, kmsg.ACLOperationAll},
		"transaction.write": {"transaction", kmsg.ACLResourceTypeTransactionalId, kmsg.ACLOperationWrite},
	}
	for kind, definition := range resourceTypes {
		for operation, action := range definition.actions {
			all[action.String()] = meaning{definition.objectKind, kind, operation}
		}
	}
	return all
}()

// Check returns nil if felix can express the ACL exactly. Otherwise the error gives the reason and an alternative,
// without repeating the ACL.
func Check(acl ACL) error {
	_, err := acl.Rule("tenant", "namespace")
	return err
}

// Rule returns the rule that expresses the ACL in a namespace, or the error of Check.
func (a ACL) Rule(tenant, namespace string) (rbac.Rule, error) {
	switch {
	case a.Permission == kmsg.ACLPermissionTypeDeny:
		return rbac.Rule{}, errors.New("felix has no DENY rules; narrow the ALLOW rules that this ACL restricts")
	case a.Permission != kmsg.ACLPermissionTypeAllow:
		return rbac.Rule{}, fmt.Errorf("the permission type is %v; use ALLOW", a.Permission)
	case a.Host != wildcard:
		return rbac.Rule{}, fmt.Errorf("felix cannot restrict a rule to the host %.64q; use the host * and a firewall",
			a.Host)
	}
	subject, subjectErr := subjectOf(a.Principal)
	action, actionErr := a.action()
	if err := cmp.Or(subjectErr, actionErr, a.checkName()); err != nil {
		return rbac.Rule{}, err
	}
	object := resourceTypes[a.ResourceType].objectKind + ":" + tenant + "/" + namespace
	if a.ResourceType != kmsg.ACLResourceTypeCluster {
		object += "/" + a.ResourceName
	}
	if a.PatternType == prefixed {
		object += wildcard
	}
	return rbac.Rule{Subject: subject, Object: object, Action: action.String()}, nil
}

func (a ACL) action() (rbac.Action, error) {
	definition, isKnown := resourceTypes[a.ResourceType]
	action, isExpressible := definition.actions[a.Operation]
	administers := a.Operation == kmsg.ACLOperationAll || a.Operation == kmsg.ACLOperationAlter
	switch {
	case isExpressible:
		return action, nil
	case !isKnown:
		return 0, fmt.Errorf("felix has no permissions for resources of type %v; omit this ACL", a.ResourceType)
	case a.ResourceType == kmsg.ACLResourceTypeCluster && administers:
		return 0, fmt.Errorf("%v on the cluster lets its holder grant any permission, and in felix a caller can "+
			"grant only what it holds; use the role admin (felix access grant user:NAME admin)", a.Operation)
	}
	return 0, fmt.Errorf("felix has no permission for %v on a resource of type %v; omit this ACL",
		a.Operation, a.ResourceType)
}

func (a ACL) checkName() error {
	name := a.ResourceName
	switch {
	case a.PatternType != literal && a.PatternType != prefixed:
		return fmt.Errorf("the pattern type is %v; use LITERAL or PREFIXED", a.PatternType)
	case a.ResourceType == kmsg.ACLResourceTypeCluster:
		if name != clusterName || a.PatternType != literal {
			return fmt.Errorf("the cluster is named %.64q; use the LITERAL name %s", name, clusterName)
		}
	case name == wildcard && a.PatternType == literal:
	case strings.Contains(name, wildcard):
		return fmt.Errorf("the * in %.64q is not a wildcard in Kafka, and felix cannot match it; "+
			"use a PREFIXED name without it, or the LITERAL name *", name)
	case a.ResourceType == kmsg.ACLResourceTypeTopic:
		return record.CheckName("stream", name)
	case name == "" || len(name) > maxNameBytes || !utf8.ValidString(name):
		return fmt.Errorf("the resource name %.64q is not 1 to %d bytes of UTF-8; use another name", name, maxNameBytes)
	}
	return nil
}

// SubjectOfUser returns the subject for the name of a Kafka user, which may also be key:NAME or cert:SAN.
func SubjectOfUser(name string) (string, error) { return subjectOf(principalPrefix + name) }

// subjectOf returns the subject for a Kafka principal. User:key:NAME and User:cert:SAN name an API key and a
// certificate.
func subjectOf(principal string) (string, error) {
	name, isUser := strings.CutPrefix(principal, principalPrefix)
	kind, rest, _ := strings.Cut(name, ":")
	isUnprintable := func(r rune) bool { return !unicode.IsPrint(r) }
	switch {
	case !isUser:
		return "", fmt.Errorf("the principal %.64q is not a user; use User:NAME", principal)
	case name == wildcard:
		return "", errors.New("felix has no rules for all principals; create the ACL for each user")
	case kind == "key" && rest != "":
		return name, record.CheckName("key", rest)
	case kind == "cert" && rest != "":
		if len(name) > rbac.MaxSubjectBytes || strings.ContainsFunc(name, isUnprintable) {
			return "", fmt.Errorf("the principal %.64q is too long or not printable; use another name", principal)
		}
		return name, nil
	case strings.Contains(name, "="):
		return "", fmt.Errorf("felix does not identify a certificate by a distinguished name such as %.64q; "+
			"use User:cert:SAN with one of its DNS or URI names", name)
	}
	return rbac.UserSubjectPrefix + name, rbac.CheckUserName(name)
}

// FromRule returns the ACL that Kafka's tools see for a rule. The result ok is false if the rule has no ACL in the
// namespace.
func FromRule(rule rbac.Rule, tenant, namespace string) (acl ACL, ok bool) {
	m, hasMeaning := meanings[rule.Action]
	rest, isInNamespace := strings.CutPrefix(rule.Object, m.objectKind+":"+tenant+"/"+namespace)
	principal := principalPrefix + strings.TrimPrefix(rule.Subject, rbac.UserSubjectPrefix)
	if !hasMeaning || !isInNamespace {
		return ACL{}, false
	}
	if subject, err := subjectOf(principal); err != nil || subject != rule.Subject {
		return ACL{}, false
	}
	acl = ACL{
		ResourceType: m.resourceType, ResourceName: clusterName, PatternType: literal,
		Principal: principal, Host: wildcard, Operation: m.operation, Permission: kmsg.ACLPermissionTypeAllow,
	}
	if m.resourceType == kmsg.ACLResourceTypeCluster {
		return acl, rest == ""
	}
	acl.ResourceName, ok = strings.CutPrefix(rest, "/")
	if prefix, isOpen := strings.CutSuffix(acl.ResourceName, wildcard); isOpen && prefix != "" {
		acl.ResourceName, acl.PatternType = prefix, prefixed
	}
	return acl, ok
}

// Compare orders ACLs by resource, and then by principal and operation.
func Compare(a, b ACL) int {
	return cmp.Or(cmp.Compare(a.ResourceType, b.ResourceType), cmp.Compare(a.ResourceName, b.ResourceName),
		cmp.Compare(a.PatternType, b.PatternType), cmp.Compare(a.Principal, b.Principal),
		cmp.Compare(a.Operation, b.Operation))
}

// A Filter selects ACLs as in DescribeAcls and DeleteAcls. A nil string and the value ANY match everything.
type Filter struct {
	ResourceType kmsg.ACLResourceType
	ResourceName *string
	// PatternType MATCH selects all ACLs that apply to the resource, including prefixes and the wildcard.
	PatternType kmsg.ACLResourcePatternType
	Principal   *string
	Host        *string
	Operation   kmsg.ACLOperation
	Permission  kmsg.ACLPermissionType
}

// Check returns an error if a field has the value UNKNOWN.
func (f *Filter) Check() error {
	if slices.Contains([]int8{int8(f.ResourceType), int8(f.PatternType), int8(f.Operation), int8(f.Permission)}, 0) {
		return errors.New("a field of the filter is UNKNOWN; use ANY to match all values")
	}
	return nil
}

// Matches reports whether the filter selects the ACL.
func (f *Filter) Matches(a ACL) bool {
	return (f.ResourceType == kmsg.ACLResourceTypeAny || f.ResourceType == a.ResourceType) &&
		(f.Operation == kmsg.ACLOperationAny || f.Operation == a.Operation) &&
		(f.Permission == kmsg.ACLPermissionTypeAny || f.Permission == a.Permission) &&
		matchesText(f.Principal, a.Principal) && matchesText(f.Host, a.Host) && f.matchesPattern(a)
}

func (f *Filter) matchesPattern(a ACL) bool {
	switch {
	case f.PatternType == kmsg.ACLResourcePatternTypeAny, f.PatternType == a.PatternType:
		return matchesText(f.ResourceName, a.ResourceName)
	case f.PatternType != kmsg.ACLResourcePatternTypeMatch:
		return false
	case f.ResourceName != nil && a.PatternType == prefixed:
		return strings.HasPrefix(*f.ResourceName, a.ResourceName)
	}
	return a.ResourceName == wildcard || matchesText(f.ResourceName, a.ResourceName)
}

func matchesText(wanted *string, text string) bool { return wanted == nil || *wanted == text }
