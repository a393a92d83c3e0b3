package main

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"regexp"

	"github.com/getkin/kin-openapi/openapi3"
	"github.com/oasdiff/oasdiff/checker"
	"github.com/oasdiff/oasdiff/diff"
	"github.com/oasdiff/oasdiff/load"
)

// scalarSchema matches an indented schema that has only a type. The baseline has such a schema on one line.
var scalarSchema = regexp.MustCompile(`\{\s+("type": "\w+")\s+\}`)

// describeRESTAPI returns the OpenAPI document of the module at root in the form of the baseline. It runs a program
// of that module, because this module has other versions of its dependencies and would have to compile the broker again.
func describeRESTAPI(root string) ([]byte, error) {
	command := exec.Command("go", "run", "./broker/internal/admin/printopenapi")
	command.Dir = root
	command.Stderr = os.Stderr
	output, err := command.Output()
	if err != nil {
		return nil, err
	}
	var document any
	if err := json.Unmarshal(output, &document); err != nil {
		return nil, err
	}
	removeProse(document)
	text, err := json.MarshalIndent(document, "", "\t")
	if err != nil {
		return nil, err
	}
	return append(scalarSchema.ReplaceAll(text, []byte("{$1}")), '\n'), nil
}

// removeProse deletes descriptions, summaries and tags from a decoded document. It keeps the fields of bodies that have
// one of these names, whose schemas are objects.
func removeProse(value any) {
	switch value := value.(type) {
	case []any:
		for _, element := range value {
			removeProse(element)
		}
	case map[string]any:
		for key, field := range value {
			_, isSchema := field.(map[string]any)
			if !isSchema && (key == "description" || key == "summary" || key == "tags") {
				delete(value, key)
			}
			removeProse(field)
		}
	}
}

// breakingRESTChanges describes the differences between two OpenAPI documents that can break a client of the first.
func breakingRESTChanges(released, current []byte) ([]string, error) {
	before, err := openapi3.NewLoader().LoadFromData(released)
	if err != nil {
		return nil, fmt.Errorf("load the released OpenAPI document: %w", err)
	}
	after, err := openapi3.NewLoader().LoadFromData(current)
	if err != nil {
		return nil, fmt.Errorf("load the current OpenAPI document: %w", err)
	}
	report, err := diff.GetFromSpecInfo(diff.NewConfig(), &load.SpecInfo{Spec: before}, &load.SpecInfo{Spec: after})
	if err != nil {
		return nil, fmt.Errorf("compare the OpenAPI documents: %w", err)
	}
	// The document marks no field as required, so oasdiff would accept the removal of any field from a response.
	levels := map[string]checker.Level{checker.ResponseOptionalPropertyRemovedId: checker.ERR}
	config := checker.NewConfig(checker.GetAllChecks(), checker.WithSeverityLevels(levels))
	localizer := checker.NewDefaultLocalizer()
	var changes []string
	for _, c := range checker.CheckBackwardCompatibilityUntilLevel(config, report, checker.WARN) {
		changes = append(changes, fmt.Sprintf("%s %s: %s", c.GetOperation(), c.GetPath(), c.GetUncolorizedText(localizer)))
	}
	return changes, nil
}
