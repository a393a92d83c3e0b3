package main

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"

	"felix/broker"
	"felix/broker/api"
	"felix/core/golden"
)

// The Go client cannot leave a transaction open, so the second half imitates the responses. Package broker tests them.
func TestTransactionCommands(t *testing.T) {
	t.Parallel()
	f := newFixture(t, broker.Config{})
	f.mustRun("", "stream", "create", "orders")
	var text strings.Builder
	step := f.transcriptRunner(&text)
	step("", "transaction", "list")
	step("", "transaction", "show", "..")
	step("", "transaction", "abort", "a/b?c")

	open := api.Transaction{
		ID: "checkout", State: "Ongoing", Principal: "key:shop", ProducerID: "7", Number: 3, AgeMillis: 90_000,
		TimeoutMillis: 900_000, ParticipantCount: 2,
		Participants: []api.TransactionParticipant{{Kind: "offsets", Group: "billing"}, {Kind: "records", Stream: "orders"}},
	}
	aborts := make(chan []byte, 1)
	f.interceptAdmin(func(w http.ResponseWriter, r *http.Request, next http.Handler) {
		switch _, rest, _ := strings.Cut(r.URL.Path, "/namespaces/default/"); rest {
		case "transactions":
			json.NewEncoder(w).Encode(api.List[api.Transaction]{Items: []api.Transaction{open}})
		case "transactions/checkout":
			json.NewEncoder(w).Encode(open)
		case "transactions/checkout/abort":
			body, _ := io.ReadAll(r.Body)
			aborts <- body
			w.WriteHeader(http.StatusNoContent)
		default:
			next.ServeHTTP(w, r)
		}
	})
	step("", "transaction", "ls")
	step("", "transaction", "show", "checkout")
	f.mustRun("", "transaction", "abort", "checkout", "--native", "--number", "3")
	fmt.Fprintf(&text, "request to abort: %s\n", <-aborts)
	golden.Check(t, "testdata/transactions.txt", f.maskAddresses(text.String()))
}
