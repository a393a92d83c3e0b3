package flx

import (
	"felix/broker/rbac"
	"felix/netio/wire"
)

// requestRequirements maps each FLX1 request type to the permissions that it requires. A request
// type without an entry is rejected.
var requestRequirements = map[string]rbac.Requirement{
	wire.TypeTopology:     {},
	wire.TypeProducerInit: {},
	wire.TypeExtension:    {},
	wire.TypeDeliver:      {},

	wire.TypePublish:           {Actions: rbac.StreamPublish, ObjectKind: "stream"}, // also binary publishes and calls
	wire.TypePublishBatch:      {Actions: rbac.StreamPublish, ObjectKind: "stream"},
	wire.TypePublishIdempotent: {Actions: rbac.StreamPublish, ObjectKind: "stream"},
	wire.TypePublishIf:         {Actions: rbac.StreamPublish, ObjectKind: "stream"},
	wire.TypePublishWidth:      {}, // affects only the client's own publishes
	wire.TypeCommit:            {Actions: rbac.StreamPublish, ObjectKind: "stream"},
	wire.TypeSubscribe:         {Actions: rbac.StreamSubscribe, ObjectKind: "stream"},
	wire.TypeStreamRead:        {Actions: rbac.StreamSubscribe, ObjectKind: "stream"},
	wire.TypeOffsetForTime:     {Actions: rbac.StreamSubscribe, ObjectKind: "stream"},
	wire.TypeStateGet:          {Actions: rbac.StreamSubscribe, ObjectKind: "stream"},
	"serve":                    {Actions: rbac.StreamSubscribe | rbac.StreamPublish, ObjectKind: "stream"},
	wire.TypeStreamCreate:      {Actions: rbac.StreamManage, ObjectKind: "stream"},
	wire.TypeStreamGrow:        {Actions: rbac.StreamManage, ObjectKind: "stream"},
	wire.TypeStreamDelete:      {Actions: rbac.StreamManage, ObjectKind: "stream"},

	// This requirement applies to each batch. Each ack has the requirement of group_ack.
	wire.TypeTransact: {Actions: rbac.StreamPublish, ObjectKind: "stream"},

	wire.TypeStreamShards: {Actions: rbac.AllStreamActions | rbac.NamespaceView, ObjectKind: "stream", AnyActionSuffices: true},
	wire.TypeCacheShards:  {Actions: rbac.AllCacheActions | rbac.NamespaceView, ObjectKind: "cache", AnyActionSuffices: true},
	wire.TypeShardOwners: { // the handler selects the requirement for a stream or for a cache
		Actions:           rbac.AllStreamActions | rbac.AllCacheActions | rbac.NamespaceView,
		ObjectKind:        "stream",
		AnyActionSuffices: true,
	},

	// These requests need the action on some part of the namespace, and see only the streams on which it is allowed.
	wire.TypeStreamList:     {Actions: rbac.StreamSubscribe, ObjectKind: "namespace", AnyActionSuffices: true},
	wire.TypeStreamListWait: {Actions: rbac.StreamSubscribe, ObjectKind: "namespace", AnyActionSuffices: true},

	// The object of these requests is a cache entry (Object.CacheKey), or a key prefix for a watch
	// or a listing.
	wire.TypeCacheGet:      {Actions: rbac.CacheRead, ObjectKind: "cache"},
	wire.TypeCounterGet:    {Actions: rbac.CacheRead, ObjectKind: "cache"},
	wire.TypeCounterList:   {Actions: rbac.CacheRead, ObjectKind: "cache"},
	wire.TypeCacheWatch:    {Actions: rbac.CacheRead, ObjectKind: "cache"},
	wire.TypeCachePut:      {Actions: rbac.CacheWrite, ObjectKind: "cache"},
	wire.TypeCachePutIf:    {Actions: rbac.CacheWrite, ObjectKind: "cache"},
	wire.TypeCacheDelete:   {Actions: rbac.CacheWrite, ObjectKind: "cache"}, // the response omits the value without CacheRead
	wire.TypeCacheDeleteIf: {Actions: rbac.CacheWrite, ObjectKind: "cache"},
	// These responses contain the counter. Omitting it would not suffice, because a client can find the value
	// by testing which additions overflow.
	wire.TypeCounterAdd:    {Actions: rbac.CacheRead | rbac.CacheWrite, ObjectKind: "cache"},
	wire.TypeCounterDelete: {Actions: rbac.CacheRead | rbac.CacheWrite, ObjectKind: "cache"},

	wire.TypeGroupPoll:        {Actions: rbac.GroupConsume, ObjectKind: "group"},
	wire.TypeGroupConsume:     {Actions: rbac.GroupConsume, ObjectKind: "group"},
	wire.TypeGroupAck:         {Actions: rbac.GroupConsume, ObjectKind: "group"},
	wire.TypeGroupNack:        {Actions: rbac.GroupConsume, ObjectKind: "group"},
	wire.TypeGroupExtend:      {Actions: rbac.GroupConsume, ObjectKind: "group"},
	wire.TypeGroupDeadLetter:  {Actions: rbac.GroupConsume, ObjectKind: "group"},
	wire.TypeGroupDeadLetters: {Actions: rbac.GroupConsume, ObjectKind: "group"},
	wire.TypeGroupDescribe:    {Actions: rbac.GroupConsume | rbac.GroupManage, ObjectKind: "group", AnyActionSuffices: true},
	wire.TypeGroupDeadRead:    {Actions: rbac.GroupConsume, ObjectKind: "group"},
	wire.TypeGroupConfigure:   {Actions: rbac.GroupManage, ObjectKind: "stream"},
	wire.TypeGroupDiscard:     {Actions: rbac.GroupManage, ObjectKind: "group"},
	wire.TypeGroupRedrive:     {Actions: rbac.GroupManage, ObjectKind: "group"},
	wire.TypeGroupSeek:        {Actions: rbac.GroupManage, ObjectKind: "group"},
	wire.TypeGroupDelete:      {Actions: rbac.GroupManage, ObjectKind: "group"},

	wire.TypeNamedOpen:   {Actions: rbac.StreamSubscribe, ObjectKind: "stream"},
	wire.TypeNamedCommit: {Actions: rbac.StreamSubscribe, ObjectKind: "stream"},
	wire.TypeNamedList:   {Actions: rbac.StreamSubscribe, ObjectKind: "stream"},
	wire.TypeNamedReset:  {Actions: rbac.GroupManage, ObjectKind: "stream"},
	wire.TypeNamedDelete: {Actions: rbac.GroupManage, ObjectKind: "stream"},

	wire.TypeShardInspect:      {Actions: rbac.NodeView, ObjectKind: "cluster"},
	wire.TypeSubscriptionsList: {Actions: rbac.NodeView, ObjectKind: "cluster"},
}

// These requirements are looked up once, because binary frames have no message type to look up.
var (
	publishRequirement = requestRequirements[wire.TypePublish]
	serveRequirement   = requestRequirements["serve"]
	// to see the value that cache_delete returns
	cacheReadRequirement = requestRequirements[wire.TypeCacheGet]
	// to acknowledge claims in a transaction
	ackRequirement = requestRequirements[wire.TypeGroupAck]
)
