package kafka_test

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"io"
	"iter"
	"net"
	"os"
	"reflect"
	"runtime"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"

	felixbroker "felix/broker"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/kafka"
	"felix/broker/internal/kafka/connection"
	"felix/broker/unstable"
)

// This file sends generated requests of every offered API, so that it also covers the APIs that are added later.

// sampleFields holds the fields for which the values of fillSample would be rejected early. nil is the zero value.
var sampleFields = map[string]any{
	"InstanceID": nil, "ServerAssignor": nil, "MemberID": nil, "MemberEpoch": nil,
	"SessionEpoch": nil, "CoordinatorType": nil, "ReplicaAssignment": nil, "Assignment": nil, "FetchOffset": nil,
	"Generation": int32(-1), "Count": int32(3), "Mechanism": "PLAIN", "ResourceType": kmsg.ConfigResourceTypeTopic,
	"Records": batchSpec{}.encode("value"),
}

// fillSample gives every array one element, every string the value "t" and every number the value 1.
func fillSample(v reflect.Value) {
	switch v.Kind() {
	case reflect.Struct:
		for field, value := range v.Fields() {
			sample, hasSample := sampleFields[field.Name]
			switch {
			case field.Name == "Version", field.Name == "UnknownTags":
			case !hasSample:
				fillSample(value)
			case sample != nil && reflect.TypeOf(sample) != value.Type(): // another API has a field of this name
				fillSample(value)
			case sample != nil:
				value.Set(reflect.ValueOf(sample))
			}
		}
	case reflect.Pointer:
		v.Set(reflect.New(v.Type().Elem()))
		fillSample(v.Elem())
	case reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), 1, 1))
		fillSample(v.Index(0))
	case reflect.String:
		v.SetString("t")
	case reflect.Int8, reflect.Int16, reflect.Int32, reflect.Int64:
		v.SetInt(1)
	}
}

func sampleRequest(key, version int16) kmsg.Request {
	request := kmsg.RequestForKey(key)
	fillSample(reflect.ValueOf(request).Elem())
	request.SetVersion(version)
	return request
}

// offeredVersions yields the key and version of each offered request, or only the lowest and highest versions.
func offeredVersions(all bool) iter.Seq2[int16, int16] {
	return func(yield func(key, version int16) bool) {
		for _, api := range kafka.OfferedAPIs() {
			for version := api.MinVersion; version <= api.MaxVersion; version++ {
				if (all || version == api.MinVersion || version == api.MaxVersion) && !yield(api.ApiKey, version) {
					return
				}
			}
		}
	}
}

// visitFields calls visit with the path and value of each field, and descends into the first element of each array.
func visitFields(path string, structure reflect.Value, visit func(path string, value reflect.Value)) {
	for field, value := range structure.Fields() {
		visit(path+"."+field.Name, value)
		if value.Kind() == reflect.Slice && value.Len() > 0 && value.Index(0).Kind() == reflect.Struct {
			visitFields(path+"."+field.Name, value.Index(0), visit)
		}
	}
}

// elementShapes holds the ways to fill the element at index i of a long array, which is a copy of the sample.
var elementShapes = map[string]func(element reflect.Value, i int){
	"duplicate": func(reflect.Value, int) {},
	"empty":     func(element reflect.Value, _ int) { element.SetZero() },
	"distinct":  makeDistinct,
	"tagged": func(element reflect.Value, _ int) {
		element.SetZero()
		if element.Kind() != reflect.Struct {
			return
		}
		if tags := element.FieldByName("UnknownTags"); tags.IsValid() {
			tags.Addr().Interface().(*kmsg.Tags).Set(100, nil)
		}
	},
}

// makeDistinct gives an element other names and numbers than all other elements. The names are invalid for topics.
func makeDistinct(v reflect.Value, i int) {
	switch v.Kind() {
	case reflect.Struct:
		for _, value := range v.Fields() {
			if value.CanSet() {
				makeDistinct(value, i)
			}
		}
	case reflect.Pointer:
		v.Set(reflect.ValueOf(new(fmt.Sprint("!", i))))
	case reflect.String:
		v.SetString(fmt.Sprint("!", i))
	case reflect.Int32:
		v.SetInt(int64(i))
	}
}

// forEachHostileRequest changes one field of the sample request at a time: an array gets count elements of each
// shape, and a string the greatest valid length. The request is valid only during the call of use.
func forEachHostileRequest(key, version int16, count int, use func(name string, request kmsg.Request)) {
	request := sampleRequest(key, version)
	sampleBytes := len(request.AppendTo(nil))
	prefix := fmt.Sprintf("%s v%d", kmsg.NameForKey(key), version)
	visitFields(prefix, reflect.ValueOf(request).Elem(), func(path string, value reflect.Value) {
		original := reflect.ValueOf(value.Interface())
		try := func(shape string, hostile reflect.Value) {
			value.Set(hostile)
			if len(request.AppendTo(nil)) > sampleBytes+count/2 { // the version has the field
				use(path+" "+shape, request)
			}
			value.Set(original)
		}
		long := strings.Repeat("!", connection.MaxStringBytes)
		switch value.Interface().(type) {
		case string:
			try("long", reflect.ValueOf(long))
		case *string:
			try("long", reflect.ValueOf(&long))
		case []byte:
			try("long", reflect.ValueOf([]byte(long)))
		default:
			if value.Kind() != reflect.Slice || value.Len() == 0 {
				return
			}
			for shape, fill := range elementShapes {
				elements := reflect.MakeSlice(value.Type(), count, count)
				for i := range count {
					elements.Index(i).Set(original.Index(0))
					fill(elements.Index(i), i)
				}
				try(shape, elements)
			}
		}
	})
}

// allocatedBytes returns the memory that the whole process allocates during a call of f.
func allocatedBytes(f func()) int {
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	f()
	runtime.ReadMemStats(&after)
	return int(after.TotalAlloc - before.TotalAlloc)
}

// offeredAPIs describes the offered APIs by key.
var offeredAPIs = sync.OnceValue(func() map[int16]*connection.API {
	apis := map[int16]*connection.API{}
	for _, api := range kafka.OfferedAPIs() {
		apis[api.ApiKey] = connection.NewAPI(kmsg.Key(api.ApiKey), api.MinVersion, api.MaxVersion)
	}
	return apis
})

// countEntries counts the entries of a request's body as the broker does.
func countEntries(key, version int16, body []byte) (int, error) {
	message := kmsg.RequestForKey(key)
	message.SetVersion(version)
	r := connection.Request{API: offeredAPIs()[key], Version: version, Flexible: message.IsFlexible()}
	return r.CountEntries(body, connection.MaxRequestEntries)
}

func TestEntriesAreCountedAsKmsgReadsThem(t *testing.T) {
	for key, version := range offeredVersions(true) {
		check := func(name string, request kmsg.Request) {
			body := request.AppendTo(nil)
			entries, err := countEntries(key, version, body)
			if err != nil {
				t.Fatalf("%s: %v", name, err)
			}
			if len(body) == 0 {
				return
			}
			if _, err := countEntries(key, version, body[:len(body)-1]); err == nil {
				t.Errorf("%s: the count ends before the last byte", name)
			}
			decoded := kmsg.RequestForKey(key)
			decoded.SetVersion(version)
			must(t, decoded.ReadFrom(body))
			elements := 0
			visitFields("", reflect.ValueOf(decoded).Elem(), func(_ string, value reflect.Value) {
				if value.Kind() == reflect.Slice && value.Type().Elem().Kind() != reflect.Uint8 {
					elements += value.Len()
				}
			})
			if entries < elements {
				t.Errorf("%s: counted %d entries, but there are at least %d", name, entries, elements)
			}
		}
		check(kmsg.NameForKey(key), sampleRequest(key, version))
		forEachHostileRequest(key, version, 8, check)
	}
}

func TestRequestsBeyondTheirLimitsCloseTheConnection(t *testing.T) {
	t.Parallel()
	b := startBroker(t)
	tagged := &kmsg.ApiVersionsRequest{Version: 3}
	tagged.UnknownTags.Set(100, make([]byte, 1000))
	for _, request := range []kmsg.Request{
		&kmsg.FindCoordinatorRequest{Version: 4, CoordinatorKeys: make([]string, connection.MaxRequestEntries+1)},
		tagged,
	} {
		c := b.dialRaw()
		c.send(request)
		c.awaitClose()
	}
	longName := append(binary.AppendUvarint([]byte{2}, connection.MaxStringBytes+2), make([]byte, connection.MaxStringBytes+2)...)
	if _, err := countEntries(int16(kmsg.DeleteGroups), 2, longName); err == nil {
		t.Error("a string may exceed its limit")
	}
	claimed := []byte{0x7f, 0xff, 0xff, 0xff, 0, 0}
	if _, err := countEntries(int16(kmsg.Metadata), 1, claimed); err == nil {
		t.Error("an array may claim 2^31-1 elements")
	}
}

// startHostileBroker starts a broker with the topic "t", on which the sample requests do not wait.
func startHostileBroker(t testing.TB) *testBroker {
	b := startBroker(t, withoutInitialDelay, func(c *felixbroker.Config) {
		c.MemoryBudget = 128 << 20
		c.Kafka.Groups.MinSessionTimeout = time.Millisecond
	})
	b.restoreSampleTopic()
	b.dialRaw().do(&kmsg.OffsetFetchRequest{Version: 1, Group: "t"}) // creates the storage of groups
	return b
}

// restoreSampleTopic creates the topic "t" if a request has deleted it.
func (b *testBroker) restoreSampleTopic() {
	if unstable.Catalog(b).Streams.Resolve([]byte("default"), []byte("default"), []byte("t")) == nil {
		must(b.t, b.CreateStream(testContext(b.t), felixbroker.StreamConfig{Name: "t", InMemory: true, Shards: 2}))
	}
}

func frameOf(request kmsg.Request) []byte {
	return kmsg.NewRequestFormatter().AppendRequest(nil, request, 1)
}

// The test is not parallel, because it measures the allocations of the process.
func TestHostileRequestsCostNoMoreThanTheyAreCharged(t *testing.T) {
	if isRaceBuild {
		t.Skip("the race detector changes allocations, and makes pools drop their buffers")
	}
	const (
		garbageFactor      = 6         // growing slices and wrapped errors allocate more than they keep
		fixedBytes         = 512 << 10 // a new connection or topic, and the broker's background work
		maxAttempts        = 3         // pools and tables that grow allocate only once
		fixedResponseBytes = 4 << 10
	)
	count, isLong := 200, os.Getenv("FELIX_TEST_LONG") != ""
	if isLong {
		count = 8000
	}
	open, secured := startHostileBroker(t), startHostileBroker(t)
	adminKey := secured.createKey("admin", "cluster.manage cluster:*")
	for key, version := range offeredVersions(isLong) {
		b, dial := open, open.dialRaw
		if name := kmsg.NameForKey(key); strings.Contains(name, "ACL") || strings.Contains(name, "SCRAM") {
			// Without authentication, these requests would be rejected at once.
			b, dial = secured, func() *rawConn { return secured.dialRawWithKey(adminKey) }
		}
		forEachHostileRequest(key, version, count, func(name string, request kmsg.Request) {
			body, frame := request.AppendTo(nil), frameOf(request)
			entries, err := countEntries(key, version, body)
			if err != nil {
				return
			}
			charged := 2*len(body) + entries*connection.EntryBytes
			for attempt := 1; ; attempt++ {
				b.restoreSampleTopic()
				c := dial()
				var response []byte
				allocated := allocatedBytes(func() {
					c.Write(frame) // the broker may close the connection
					response, err = c.readFrame()
				})
				c.Close()
				switch {
				case os.IsTimeout(err):
					t.Fatalf("%s: no response", name)
				case len(response) > charged+fixedResponseBytes:
					t.Errorf("%s: the response has %d bytes, and the charge is %d", name, len(response), charged)
				case allocated <= garbageFactor*charged+fixedBytes:
				case attempt < maxAttempts:
					continue
				default:
					t.Errorf("%s: the broker allocated %d bytes, and the charge is %d", name, allocated, charged)
				}
				return
			}
		})
	}
}

// FuzzRequestStream sends any bytes to a broker, which must not panic, hang, or keep the memory of the requests.
func FuzzRequestStream(f *testing.F) {
	var groupRequests [][]byte
	for key, version := range offeredVersions(false) {
		frame := frameOf(sampleRequest(key, version))
		f.Add(frame)
		if name := kmsg.NameForKey(key); strings.Contains(name, "Group") || strings.Contains(name, "Offset") {
			groupRequests = append(groupRequests, frame)
		}
	}
	f.Add(bytes.Join(groupRequests, nil))
	compressed := produceRequestFor("t", batchSpec{producer: 1, attributes: zstdAttribute}.encode("a", "b"))
	f.Add(bytes.Join([][]byte{frameOf(compressed), frameOf(compressed), frameOf(fetchFrom("t", 0, 0))}, nil))
	for _, d := range []dialect{oldestDialect, kip890Dialect} {
		p := transactor{dialect: d, name: "t", id: 1}
		f.Add(bytes.Join([][]byte{frameOf(p.add(0)), frameOf(p.produce(0, "a", "b")), frameOf(p.end(txn.Commit))}, nil))
	}
	b := startHostileBroker(f)
	f.Fuzz(func(t *testing.T, stream []byte) {
		b := &testBroker{Broker: b.Broker, t: t, network: b.network, config: b.config}
		b.restoreSampleTopic()
		c := b.dialRaw()
		go func() {
			c.Write(stream) // the broker may close the connection
			c.Conn.(*net.TCPConn).CloseWrite()
		}()
		if _, err := io.Copy(io.Discard, c); os.IsTimeout(err) {
			t.Fatal("the broker keeps the connection of a client that has left")
		}
		waitFor(t, "the release of the request memory", func() bool { return unstable.ReadStats(b).IngressBytes == 0 })
	})
}

// The test is not parallel, because it measures the heap of the process.
func TestGroupsReleaseTheMemoryOfFormerSubscriptions(t *testing.T) {
	const groups, topicCount = 4, 30_000
	b := startBroker(t, withoutInitialDelay)
	topics := make([]string, topicCount)
	for i := range topics {
		topics[i] = fmt.Sprint(i)
	}
	c := b.dialRaw()
	heapAfterGroups := func(prefix string, count int) int {
		for i := range count {
			m := newRawMember(c, fmt.Sprint(prefix, i))
			wantGroupError(t, "large join", m.join("consumer", topics...), nil)
			wantGroupError(t, "small join", m.join("consumer", "t"), nil)
		}
		var stats runtime.MemStats
		runtime.GC()
		runtime.GC() // empties the pools
		runtime.ReadMemStats(&stats)
		return int(stats.HeapAlloc)
	}
	before := heapAfterGroups("first", 1)
	// The map of a group's subscribers takes more than 1 MiB.
	if growth := heapAfterGroups("second", groups) - before; growth > groups<<20 {
		t.Errorf("%d small groups keep %d bytes", groups, growth)
	}
}
