package membership

import (
	"encoding/json"
	"reflect"
	"testing"

	"felix/broker/internal/catalog/datadir"
	"felix/core/golden"
	"felix/replicate/peer"
	"felix/replicate/placement"
)

func TestMessagesMatchGoldenFiles(t *testing.T) {
	snapshot := json.RawMessage(`"snapshot"`)
	versions := senderVersions{Max: 4}
	node := &placement.Node{Name: "b", Addr: "b:5100", Cores: 2}
	golden.JSON(t, "testdata/join_request.json", joinRequest{node, versions})
	golden.JSON(t, "testdata/join_response.json", joinResponse{
		IsMember: true, HasData: true, RetryReason: "retry", RejectionReason: "rejection", Catalog: snapshot,
		Identity: &datadir.ClusterIdentity{ClusterID: "id", NodeID: 2, Secret: []byte("secret")},
	})
	golden.JSON(t, "testdata/catalog_request.json", catalogRequest{NodeID: 2, senderVersions: versions, MinRevision: 7})
	golden.JSON(t, "testdata/catalog_response.json", catalogResponse{snapshot, "error", true})
}

func TestJoinTokenMatchesGoldenFile(t *testing.T) {
	want := peer.JoinToken{Addr: "a:5100", InvitationID: "TICKET", Secret: []byte("secret"), AuthorityFingerprint: "ca"}
	golden.Check(t, "testdata/join_token.txt", []byte(encodeJoinToken(want)+"\n"))
	if got, err := readJoinToken("testdata/join_token.txt"); err != nil || !reflect.DeepEqual(*got, want) {
		t.Errorf("decoded %+v (%v), want %+v", got, err, want)
	}
}
