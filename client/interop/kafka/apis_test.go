package kafka

import (
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
)

var apiRow = regexp.MustCompile(`(?m)^\| (\d+) \| (\w+) \|`)

// documentedAPIs returns the rows of a table of APIs in the form "key name".
func documentedAPIs(table string) (apis []string) {
	for _, row := range apiRow.FindAllStringSubmatch(table, -1) {
		apis = append(apis, row[1]+" "+row[2])
	}
	return apis
}

func expectSameAPIs(t *testing.T, source string, documented, want []string) {
	t.Helper()
	for _, api := range slices.Concat(documented, want) {
		if inPage, inSource := slices.Contains(documented, api), slices.Contains(want, api); inPage != inSource {
			t.Errorf("API %s: in %s: %t, in %s: %t", api, kafkaPage, inPage, source, inSource)
		}
	}
}

func TestPageListsEveryAPIOfApacheKafka(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	_, tables, _ := strings.Cut(readFile(t, kafkaPage), "\n### Supported APIs\n")
	known := strings.Split(strings.TrimSpace(output(t, waitTimeout, java(t, "ListApis"))), "\n")
	expectSameAPIs(t, "Kafka's ApiKeys", documentedAPIs(tables), known)

	offered := offeredVersions(t, startDevelopmentBroker(t).Brokers)
	var offeredKeys, supportedKeys []string
	for key := range offered {
		offeredKeys = append(offeredKeys, strconv.Itoa(int(key)))
	}
	supported, _, _ := strings.Cut(tables, "\n### Unsupported APIs\n")
	for _, row := range apiRow.FindAllStringSubmatch(supported, -1) {
		supportedKeys = append(supportedKeys, row[1])
	}
	expectSameAPIs(t, "felix's ApiVersions", supportedKeys, offeredKeys)
}
