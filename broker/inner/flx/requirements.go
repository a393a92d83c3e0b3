package flx

import (
	"felix/broker/rbac"
	"felix/netio/wire"
)

// requestRequirements maps each FLX1 request type to the permissions that it requires. A request
// type without an entry is rejected.
var requestRequirements = map[string]rbac.Need{
	wire.TypeTopology:     {},
	wire.TypeProducerInit: {},
	wire.TypeExtension:    {},
	wire.TypeDeliver:      {},

	wire.TypePublish:           {Do: rbac.StreamPublish, On: "stream"}, // also binary publishes and calls
	wire.TypePublishBatch:      {Do: rbac.StreamPublish, On: "stream"},
	wire.TypePublishIdempotent: {Do: rbac.StreamPublish, On: "stream"},
	wire.TypePublishIf:         {Do: rbac.StreamPublish, On: "stream"},
	wire.TypePublishWidth:      {}, // affects only the client's own publishes
	wire.TypeCommit:            {Do: rbac.StreamPublish, On: "stream"},
	wire.TypeSubscribe:         {Do: rbac.StreamSubscribe, On: "stream"},
	wire.TypeStreamRead:        {Do: rbac.StreamSubscribe, On: "stream"},
	wire.TypeOffsetForTime:     {Do: rbac.StreamSubscribe, On: "stream"},
	wire.TypeStateGet:          {Do: rbac.StreamSubscribe, On: "stream"},
	"serve":                    {Do: rbac.StreamSubscribe | rbac.StreamPublish, On: "stream"},
	wire.TypeStreamCreate:      {Do: rbac.StreamManage, On: "stream"},
	wire.TypeStreamDelete:      {Do: rbac.StreamManage, On: "stream"},

	wire.TypeStreamShards: {Do: rbac.OfStream | rbac.NamespaceView, On: "stream", See: true},
	wire.TypeCacheShards:  {Do: rbac.OfCache | rbac.NamespaceView, On: "cache", See: true},
	wire.TypeShardOwners:  {Do: rbac.OfStream | rbac.OfCache | rbac.NamespaceView, On: "stream", See: true}, // or cache

	// The object of these requests is a cache entry (Object.Key), or a key prefix for a watch.
	wire.TypeCacheGet:      {Do: rbac.CacheRead, On: "cache"},
	wire.TypeCounterGet:    {Do: rbac.CacheRead, On: "cache"},
	wire.TypeCacheWatch:    {Do: rbac.CacheRead, On: "cache"},
	wire.TypeCachePut:      {Do: rbac.CacheWrite, On: "cache"},
	wire.TypeCachePutIf:    {Do: rbac.CacheWrite, On: "cache"},
	wire.TypeCacheDelete:   {Do: rbac.CacheWrite, On: "cache"}, // the response omits the value without CacheRead
	wire.TypeCacheDeleteIf: {Do: rbac.CacheWrite, On: "cache"},
	wire.TypeCounterAdd:    {Do: rbac.CacheWrite, On: "cache"},

	wire.TypeGroupPoll:        {Do: rbac.GroupConsume, On: "group"},
	wire.TypeGroupConsume:     {Do: rbac.GroupConsume, On: "group"},
	wire.TypeGroupAck:         {Do: rbac.GroupConsume, On: "group"},
	wire.TypeGroupNack:        {Do: rbac.GroupConsume, On: "group"},
	wire.TypeGroupExtend:      {Do: rbac.GroupConsume, On: "group"},
	wire.TypeGroupDeadLetter:  {Do: rbac.GroupConsume, On: "group"},
	wire.TypeGroupDeadLetters: {Do: rbac.GroupConsume, On: "group"},
	wire.TypeGroupDescribe:    {Do: rbac.GroupConsume, On: "group"},
	wire.TypeGroupDiscard:     {Do: rbac.GroupManage, On: "group"},
	wire.TypeGroupRedrive:     {Do: rbac.GroupManage, On: "group"},
	wire.TypeGroupSeek:        {Do: rbac.GroupManage, On: "group"},
	wire.TypeGroupDelete:      {Do: rbac.GroupManage, On: "group"},

	wire.TypeShardInspect:      {Do: rbac.NodeView, On: "cluster"},
	wire.TypeSubscriptionsList: {Do: rbac.NodeView, On: "cluster"},
}
