package httpapi

import (
	"fmt"
	"testing"

	"felix/broker/api"
)

func TestChangesSpareRecreatedStreamsAndKeys(t *testing.T) {
	s := newTestBroker(t, secured(t))
	const stream, key = streams + "orders", tenant + "/keys/app"
	create := func() (streamQuery, keyQuery string) {
		s.create("orders", 1, true)
		s.want(201, "POST "+tenant+"/keys", `{"name":"app"}`)
		for _, k := range decode[api.List[api.Key]](t, s.want(200, "GET "+tenant+"/keys", "")).Items {
			if k.Name == "app" {
				keyQuery = fmt.Sprint("?revision=", k.Revision)
			}
		}
		return "?incarnation=" + s.send("GET "+stream, "").Header.Get("Felix-Incarnation"), keyQuery
	}
	oldStream, oldKey := create()
	s.want(204, "DELETE "+stream+oldStream, "")
	s.want(204, "DELETE "+key+oldKey, "")
	newStream, newKey := create()
	s.want(409, "PATCH "+stream+oldStream, `{"shards":3}`)
	s.want(409, "DELETE "+stream+oldStream, "")
	s.want(409, "DELETE "+key+oldKey, "")
	s.want(400, "DELETE "+key+"?revision=0", "")
	s.want(400, "DELETE "+key+"?revision=", "")
	s.want(409, "DELETE "+stream+"?incarnation=", "")
	s.want(400, "POST "+tenant+"/users", `{"name":"..","password":"secret"}`)
	s.want(200, "PATCH "+stream+newStream, `{"shards":2}`)
	s.want(204, "DELETE "+stream+newStream, "")
	s.want(204, "DELETE "+key+newKey, "")
}
