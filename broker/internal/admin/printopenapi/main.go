// Printopenapi prints the OpenAPI document of the REST API, for cmd/apicheck.
package main

import (
	"encoding/json"
	"log"
	"os"

	"felix/broker/internal/admin"
)

func main() {
	if err := json.NewEncoder(os.Stdout).Encode(admin.OpenAPI()); err != nil {
		log.Fatal(err)
	}
}
