// Printopenapi prints the OpenAPI document of the REST API, for cmd/apicheck.
package main

import (
	"encoding/json"
	"log"
	"os"

	"felix/broker/rest"
)

func main() {
	if err := json.NewEncoder(os.Stdout).Encode(rest.OpenAPI()); err != nil {
		log.Fatal(err)
	}
}
