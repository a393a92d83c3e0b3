package frozen

import (
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	"felix/broker"
	"felix/client"
	"felix/netio/memnet"
)

func writeUsersAndACLs(s *tenant) {
	s.create("acl-orders", client.StreamOptions{})
	for _, name := range []string{"alice", "deleted"} {
		s.request("POST "+s.path+"/users", `{"name": %q, "password": "secret"}`, name)
	}
	s.request("DELETE "+s.path+"/users/deleted", "")
	s.request("POST "+s.path+"/rbac/policies",
		`{"subject": "user:alice", "action": "kafka.topic.read", "object": "topic:%s/default/acl-*"}`, s.name)
	s.noteResponse(s.path + "/users")
}

func checkUsersAndACLs(s *tenant) {
	c, err := kgo.NewClient(
		kgo.SeedBrokers(s.brokers["a"].KafkaAddr().String()), kgo.Dialer(memnet.For(s.t).DialContext),
		kgo.SASL(scram.Auth{User: s.name + "/default/alice", Pass: "secret"}.AsSha512Mechanism()))
	s.must(err)
	defer c.Close()
	request := kmsg.MetadataRequest{Topics: []kmsg.MetadataRequestTopic{{Topic: new("acl-orders")}}}
	response, err := request.RequestWith(s.ctx, c)
	s.must(err)
	s.must(kerr.ErrorForCode(response.Topics[0].ErrorCode))
}

func writeIdentityQuotas(s *tenant) {
	path := s.path + "/identity-quotas"
	s.request("POST "+path, `{"principal": "*", "bytes_per_sec": 800000001}`)
	s.request("POST "+path, `{"principal": "user:alice", "bytes_per_sec": -1, "delivered_bytes_per_sec": 800002}`)
	s.noteResponse(path)
}

// backupKey encrypts the passwords in backups.
const backupKey = "the key of the frozen backups, which is not secret"

func (f *fixture) backupKeyOption() broker.RestoreOption {
	if f.notes.Version < firstWithSealedPasswords {
		return broker.WithBackupKeyFile("")
	}
	return broker.WithBackupKeyFile(f.secretFile(backupKey))
}
