package kafka

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"reflect"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// A session is one run of a scenario against one broker. It has its own goroutine.
type session struct {
	t           *testing.T
	target      target
	offered     map[kmsg.Key]kmsg.ApiVersionsResponseApiKey // by felix
	version     int16                                       // see scenario
	prefix      string                                      // of the names of all topics and groups
	startMillis int64                                       // the same time for both brokers

	conn       net.Conn            // nil after the broker has closed it
	aliases    map[string]string   // names for the IDs that the broker has chosen
	topicIDs   map[string][16]byte // the results of prepareTopic
	topics     []string            // deleted at the end
	transcript []exchange
}

// An exchange is the normalized response at one step of a scenario.
type exchange struct {
	apiVersion
	step     string
	response any
}

func (s *session) run(script func(*session)) {
	s.aliases = map[string]string{}
	s.topicIDs = map[string][16]byte{}
	defer s.disconnect()
	script(s)
	s.send(s.deleteTopics(s.topics...))
}

// check ends the session after an error.
func (s *session) check(err error) {
	if err != nil {
		s.t.Errorf("broker %s, %s, step %d: %v", s.target.addr, s.prefix, len(s.transcript), err)
		runtime.Goexit()
	}
}

// name returns the full name of a topic or a group.
func (s *session) name(short string) string { return s.prefix + short }

func (s *session) dial(addr string) net.Conn {
	conn, err := net.Dial("tcp", addr)
	s.check(err)
	return conn
}

func (s *session) disconnect() {
	if s.conn != nil {
		s.conn.Close()
		s.conn = nil
	}
}

// versionOf returns the version of an API that the session uses.
func (s *session) versionOf(key kmsg.Key) int16 {
	return min(max(s.version, s.offered[key].MinVersion), s.offered[key].MaxVersion)
}

// versioned sets the version of a request.
func versioned[Request kmsg.Request](s *session, request Request) Request {
	request.SetVersion(s.versionOf(kmsg.Key(request.Key())))
	return request
}

// atLeast raises the version of a request that needs a newer field.
func atLeast[Request kmsg.Request](version int16, request Request) Request {
	request.SetVersion(max(version, request.GetVersion()))
	return request
}

// with applies change to a value and returns the value.
func with[T any](value *T, change func(*T)) *T {
	change(value)
	return value
}

func writeRequest(conn net.Conn, request kmsg.Request) error {
	_, err := conn.Write(kmsg.NewRequestFormatter(kmsg.FormatterClientID("client")).AppendRequest(nil, request, 1))
	return err
}

// readResponse returns nil if the broker has closed the connection.
func readResponse(conn net.Conn, request kmsg.Request) (kmsg.Response, error) {
	if err := conn.SetReadDeadline(time.Now().Add(waitTimeout)); err != nil {
		return nil, err
	}
	var size [4]byte
	if _, err := io.ReadFull(conn, size[:]); errors.Is(err, os.ErrDeadlineExceeded) {
		return nil, err
	} else if err != nil {
		return nil, nil
	}
	frame := make([]byte, binary.BigEndian.Uint32(size[:]))
	if _, err := io.ReadFull(conn, frame); err != nil {
		return nil, err
	}
	body := frame[4:] // after the correlation ID
	response := request.ResponseKind()
	if kmsg.Key(request.Key()) == kmsg.ApiVersions {
		if int16(binary.BigEndian.Uint16(body)) == kerr.UnsupportedVersion.Code {
			response.SetVersion(0)
		}
	} else if request.IsFlexible() {
		body = body[1:] // the header has no tags
	}
	return response, response.ReadFrom(body)
}

// post writes a request without reading a response.
func (s *session) post(request kmsg.Request) {
	if s.conn == nil {
		s.conn = s.dial(s.target.addr)
	}
	_ = writeRequest(s.conn, request) // the next read detects a closed connection
}

// send returns the response to a request without recording it, or nil if the broker closes the connection.
func (s *session) send(request kmsg.Request) kmsg.Response {
	s.post(request)
	response, err := readResponse(s.conn, request)
	s.check(err)
	if response == nil {
		s.disconnect()
	}
	return response
}

// record adds a response to the transcript.
func (s *session) record(step string, request kmsg.Request, response kmsg.Response) {
	var normalized any = "closed"
	if response != nil {
		fields := s.normalize(reflect.ValueOf(response)).(object)
		if fetch, ok := request.(*kmsg.FetchRequest); ok {
			s.addFetchedRecords(fields, fetch, response.(*kmsg.FetchResponse))
		}
		if fetched, ok := response.(*kmsg.ShareFetchResponse); ok {
			s.addAcquiredRecords(fields, fetched)
		}
		normalized = fields
	}
	api := apiVersion{kmsg.Key(request.Key()), request.GetVersion()}
	s.transcript = append(s.transcript, exchange{api, step, normalized})
}

// step sends a request, and records and returns its response.
func (s *session) step(step string, request kmsg.Request) kmsg.Response {
	response := s.send(request)
	s.record(step, request, response)
	return response
}

// change is like step for a request that changes topics. It waits until the broker has applied the change.
func (s *session) change(step string, request kmsg.Request) {
	s.step(step, request)
	s.awaitChanges()
}

// begin sends a request that blocks, on a connection of its own. The result waits for the response.
func (s *session) begin(request kmsg.Request) func() kmsg.Response {
	conn := s.dial(s.target.addr)
	s.check(writeRequest(conn, request))
	return func() kmsg.Response {
		defer conn.Close()
		response, err := readResponse(conn, request)
		s.check(err)
		return response
	}
}

// await polls until condition holds.
func (s *session) await(description string, condition func() bool) {
	for deadline := time.Now().Add(waitTimeout); !condition(); <-time.After(2 * time.Millisecond) {
		if time.Now().After(deadline) {
			s.check(fmt.Errorf("timeout while waiting for %s", description))
		}
	}
}

// awaitChanges waits until Kafka's broker has applied all changes that its controller has acknowledged. The broker
// shows a change before all of its components have applied it, but it applies changes in order. The function
// therefore makes two further changes, and waits until each is visible.
func (s *session) awaitChanges() {
	if !s.target.appliesChangesLate {
		return
	}
	const setting = "log.cleaner.backoff.ms"
	for range 2 {
		value := strconv.FormatInt(time.Now().UnixMicro(), 10)
		alter := s.alterIncrementally("", setting, kmsg.IncrementalAlterConfigOpSet, &value)
		alter.Resources[0].ResourceType, alter.Resources[0].ResourceName = kmsg.ConfigResourceTypeBroker, ""
		s.send(alter)
		s.await("the broker to apply a change", func() bool {
			response := s.send(s.describeResource(kmsg.ConfigResourceTypeBroker, "", setting))
			configs := response.(*kmsg.DescribeConfigsResponse).Resources[0].Configs
			return len(configs) == 1 && *configs[0].Value == value
		})
	}
}

// An object is a normalized struct, with keys such as ".ErrorCode", or a normalized list of structs, with keys such
// as "[orders]". Lists are thus compared without regard to their order.
type object map[string]any

// identifyingFields holds the fields that identify an element of a list, in the order of their precedence.
var identifyingFields = []string{
	"Topic", "Partition", "Group", "MemberID", "ResourceName", "Name", "Key", "ApiKey", "TopicID", "RelativeOffset",
}

// normalize converts a part of a response to an object or a string. It replaces the values that must differ.
func (s *session) normalize(v reflect.Value) any {
	switch value := v.Interface().(type) {
	case string:
		return strconv.Quote(s.normalizeText(value))
	case [16]byte:
		if value == [16]byte{} {
			return "zero"
		} else if alias, ok := s.aliases[string(value[:])]; ok {
			return alias
		}
		return "ID"
	case []byte:
		if value == nil {
			return "null"
		}
		return strconv.Quote(strings.ReplaceAll(string(value), s.prefix, ""))
	case []int32:
		return fmt.Sprint(slices.Sorted(slices.Values(value)))
	case []string:
		return s.normalizeText(fmt.Sprint(slices.Sorted(slices.Values(value))))
	}
	switch v.Kind() {
	case reflect.Pointer:
		if v.IsNil() {
			return "null"
		}
		return s.normalize(v.Elem())
	case reflect.Struct:
		fields := object{}
		for i := range v.NumField() {
			name := v.Type().Field(i).Name
			if normalized := s.normalizeField(name, v.Field(i)); normalized != nil {
				fields["."+name] = normalized
			}
		}
		return fields
	case reflect.Slice:
		if v.Type().Elem().Kind() == reflect.Struct {
			return s.normalizeList(v)
		}
	}
	return fmt.Sprint(v.Interface())
}

func (s *session) normalizeText(text string) string {
	if alias, ok := s.aliases[text]; ok {
		return alias
	}
	return strings.ReplaceAll(text, s.prefix, "")
}

// normalizeField returns nil for a field that is not compared.
func (s *session) normalizeField(name string, v reflect.Value) any {
	switch name {
	case "Version", "UnknownTags", "ErrorMessage":
		return nil
	case "RecordBatches", "Records": // see addFetchedRecords and addAcquiredRecords
		if v.IsNil() {
			return "null"
		}
		return "not null"
	case "ErrorCode":
		if err := kerr.TypedErrorForCode(int16(v.Int())); err != nil {
			return err.Message
		}
		return "NONE"
	case "NodeID", "ControllerID", "Leader", "LeaderID", "Port", "ProducerID", "StartTimestamp", "LastTimestamp":
		if v.CanInt() && (v.Int() > 0 || v.Int() == 0 && name == "ProducerID") {
			return "valid"
		}
	case "LeaderEpoch":
		if v.Int() >= 1<<20 {
			return "at least 2^20"
		}
	case "Host", "ClusterID":
		if !v.IsZero() {
			return "valid"
		}
	case "Replicas", "ISR":
		return fmt.Sprint(v.Len(), " brokers")
	}
	return s.normalize(v)
}

func (s *session) normalizeList(v reflect.Value) object {
	elements := object{}
	for i := range v.Len() {
		element := s.normalize(v.Index(i)).(object)
		key := "[]"
		for _, name := range identifyingFields {
			if id, ok := element["."+name].(string); ok && id != `""` && id != "null" {
				key = fmt.Sprintf("[%.40s]", strings.Trim(id, `"`))
				break
			}
		}
		for elements[key] != nil {
			key += "'"
		}
		elements[key] = element
	}
	return elements
}
