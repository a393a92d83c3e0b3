package rest

import (
	"cmp"
	"encoding/json"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"maps"
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"felix/broker/api"
	"felix/core/golden"
)

func TestOperationsAreDescribed(t *testing.T) {
	for _, group := range sections {
		for _, o := range group.routes {
			if o.Summary == "" || o.Description == "" || o.Method() != "GET" && o.Idempotence == "" {
				t.Errorf("%s needs a summary, a description and, unless it is a GET, its idempotence", o.Pattern)
			}
			for _, p := range describePathParameters(o.Path()) {
				if p["description"] == "" {
					t.Errorf("%s: %s has no entry in pathParameters", o.Pattern, p["name"])
				}
			}
		}
	}
}

func TestHTTPAPIDocumentIsCurrent(t *testing.T) {
	introduction, err := os.ReadFile("testdata/http-api-introduction.md")
	if err != nil {
		t.Fatal(err)
	}
	page := &apiPage{types: map[string]reflect.Type{}, descriptions: map[string]map[string]string{}}
	page.readComments(t, "api")
	page.readComments(t, "rbac")
	page.Write(introduction)
	page.writeOperations()
	page.writeTypes()
	descriptions, err := json.MarshalIndent(page.descriptions, "", "\t")
	if err != nil {
		t.Fatal(err)
	}
	for file, want := range map[string]string{
		"../../docs/reference/http-api.md": page.String(),
		"field_descriptions.json":          string(descriptions) + "\n",
	} {
		golden.Check(t, file, want)
	}
}

// An apiPage builds docs/reference/http-api.md.
type apiPage struct {
	strings.Builder
	comments     map[string]string            // field comments by "package.Type.Field"
	types        map[string]reflect.Type      // the struct types that the page links to, by name
	descriptions map[string]map[string]string // the content of field_descriptions.json
}

// readComments collects the comments on the struct fields of a package in the broker directory.
func (p *apiPage) readComments(t *testing.T, pkg string) {
	if p.comments == nil {
		p.comments = map[string]string{}
	}
	files, err := filepath.Glob("../" + pkg + "/*.go")
	if err != nil {
		t.Fatal(err)
	}
	for _, name := range files {
		file, err := parser.ParseFile(token.NewFileSet(), name, nil, parser.ParseComments)
		if err != nil {
			t.Fatal(err)
		}
		for node := range ast.Preorder(file) {
			spec, ok := node.(*ast.TypeSpec)
			if !ok {
				continue
			}
			structure, ok := spec.Type.(*ast.StructType)
			if !ok {
				continue
			}
			for _, field := range structure.Fields.List {
				for _, ident := range field.Names {
					p.comments[pkg+"."+spec.Name.Name+"."+ident.Name] = field.Doc.Text() + field.Comment.Text()
				}
			}
		}
	}
}

// paragraph writes text, wrapped at 100 columns.
func (p *apiPage) paragraph(text string) {
	column := 0
	for word := range strings.FieldsSeq(text) {
		separator := " "
		if column == 0 || column+len(word) > 100 {
			separator = "\n"
			column = 0
		}
		p.WriteString(separator + word)
		column += len(word) + 1
	}
	p.WriteString("\n")
}

func (p *apiPage) writeOperations() {
	p.WriteString("\n## Path parameters\n\n| Parameter | Description |\n|---|---|\n")
	for _, name := range slices.Sorted(maps.Keys(pathParameters)) {
		fmt.Fprintf(p, "| `{%s}` | %s |\n", name, pathParameters[name])
	}
	for _, group := range sections {
		fmt.Fprintf(p, "\n## %s\n", group.title)
		p.paragraph(markdown(group.introduction))
		for _, o := range group.routes {
			fmt.Fprintf(p, "\n### %s\n\n`%s`\n", o.Summary, o.Pattern)
			p.paragraph(o.fullDescription())
			p.WriteString("\n")
			for _, q := range o.Query {
				fmt.Fprintf(p, "- Query parameter `%s`: %s\n", q.Name, markdown(q.Description))
			}
			if o.request != nil {
				fmt.Fprintf(p, "- Request body: %s\n", p.typeText(o.request))
			}
			fmt.Fprintf(p, "- Response: %s\n", p.responseText(o))
			if o.hasImpact() {
				fmt.Fprintf(p, "- Response to a dry run: 202, %s\n", p.typeText(reflect.TypeFor[api.Impact]()))
			}
		}
	}
}

func (p *apiPage) responseText(o *Route) string {
	var statuses []string
	for _, status := range o.successStatuses() {
		statuses = append(statuses, strconv.Itoa(status))
	}
	switch {
	case len(statuses) == 0:
		return "always an error"
	case o.response == nil:
		return statuses[0] + ", no body"
	}
	return strings.Join(statuses, " or ") + ", " + p.typeText(o.response)
}

// typeText names the JSON type of t. It links to a struct type and adds that type to p.types.
func (p *apiPage) typeText(t reflect.Type) string {
	switch t {
	case reflect.TypeFor[Binary]():
		return "`application/octet-stream`"
	case reflect.TypeFor[time.Time]():
		return "time"
	case reflect.TypeFor[[]byte]():
		return "base64 string"
	case reflect.TypeFor[json.RawMessage](), reflect.TypeFor[Object]():
		return "JSON"
	}
	switch t.Kind() {
	case reflect.Pointer:
		return p.typeText(t.Elem())
	case reflect.Slice:
		return "array of " + p.typeText(t.Elem())
	case reflect.Map:
		return "map of " + p.typeText(t.Elem())
	case reflect.Struct:
		return p.structText(t)
	}
	return schemaOf(t)["type"].(string)
}

func (p *apiPage) structText(t reflect.Type) string {
	pkg, name, _ := strings.Cut(t.String(), ".")
	switch {
	case strings.HasPrefix(name, "List["):
		return "list of " + p.typeText(t.Field(0).Type.Elem())
	case pkg != "api" && pkg != "rbac":
		return "object (see the OpenAPI document)"
	case t.String() == "rbac.Quota":
		name = "QuotaLimits" // api.Quota has the same name
	}
	p.types[name] = t
	return fmt.Sprintf("[%s](#%s)", name, strings.ToLower(name))
}

// writeTypes writes a table for each type in p.types, and for the types that those refer to.
func (p *apiPage) writeTypes() {
	p.typeText(reflect.TypeFor[api.Error]())
	tables := map[string]string{}
	for len(tables) < len(p.types) {
		for name, t := range maps.Clone(p.types) {
			tables[name] = p.fieldTable(t)
		}
	}
	p.WriteString("\n## Types\n")
	for _, name := range slices.Sorted(maps.Keys(tables)) {
		fmt.Fprintf(p, "\n### %s\n\n| Field | Type | Description |\n|---|---|---|\n%s", name, tables[name])
	}
}

func (p *apiPage) fieldTable(t reflect.Type) (table string) {
	descriptions := map[string]string{}
	for _, f := range reflect.VisibleFields(t) {
		key := jsonKey(f)
		if key == "" {
			continue
		}
		owner := t
		if len(f.Index) > 1 {
			owner = t.FieldByIndex(f.Index[:len(f.Index)-1]).Type
		}
		text := cmp.Or(translateComment(p.comments[owner.String()+"."+f.Name], t), commonFields[key])
		if text != "" {
			descriptions[key] = text
		}
		table += fmt.Sprintf("| `%s` | %s | %s |\n", key, p.typeText(f.Type), strings.ReplaceAll(text, "|", `\|`))
	}
	p.descriptions[t.String()] = descriptions
	return table
}

// commonFields describes, by JSON key, the fields that have no comment of their own.
var commonFields = map[string]string{
	"tenant_id":      "The name of the tenant.",
	"namespace":      pathParameters["namespace"],
	"stream":         pathParameters["stream"],
	"cache":          pathParameters["cache"],
	"group":          pathParameters["group"],
	"shard":          pathParameters["shard"],
	"offset":         pathParameters["offset"],
	"shards":         "The number of shards.",
	"display_name":   "A free-form name for people.",
	"durable":        "True if the data is stored on disk.",
	"dry_run":        "True if nothing was changed, because the request was a dry run.",
	"payload":        "The payload, if it is UTF-8 text.",
	"payload_base64": "A binary payload, instead of `payload`.",
	"key_base64":     "A binary record key, instead of `key`.",
	"headers":        "The headers whose values are valid UTF-8.",
	"headers_base64": "The headers with binary values.",
	"subject":        "A principal, group or role, such as `key:shop`.",
	"user":           "A principal, group or role, such as `key:shop`.",
	"role":           "The role, such as `role:publisher`.",
	"action":         "The action, such as `stream.publish`.",
	"object":         "The object, such as `stream:default/default/orders`.",
}

// jsonKey returns the JSON key of a field, or "" if it has none.
func jsonKey(f reflect.StructField) string {
	key, _, _ := strings.Cut(f.Tag.Get("json"), ",")
	return strings.TrimPrefix(key, "-")
}

var (
	// subject matches the start of a comment that only repeats the name of the field.
	subject = regexp.MustCompile(`^[A-Z]\w* (is|are) `)
	// goName matches a capitalized word or a doc link. It also matches quoted text, to skip it.
	goName = regexp.MustCompile(`"[^"]*"|\[[A-Za-z.]+\]|\b[A-Z]\w*`)
	// goTerms replaces Go's terms, and the names of constants, with their meaning in JSON.
	goTerms = strings.NewReplacer(
		"Nil ", "Omitting it ", "nil means", "omitting it means", "nil trims", "omitting it trims", "nil", "absent",
		"[GroupRequest.RetryDelays]", "`retry_delays` in GroupRequest",
		"[StreamRequest.OnSlow]", "`on_slow` in StreamRequest",
		"[LaneReport.Health]", "`health`",
		"the Code constants", "the documented error codes",
		"one of the Reason constants", `"`+api.ReasonTenantNotFound+`" or "`+api.ReasonNamespaceNotFound+`"`,
		"It is zero", "It is omitted",
		"[AudienceBroker]", `"`+api.AudienceBroker+`"`,
		"[InvitationAccepted]", `"`+string(api.InvitationAccepted)+`"`,
		"[InvitationDeclined]", `"`+string(api.InvitationDeclined)+`"`,
	)
)

// translateComment rewrites the comment on a field of t for a reader who sees only the JSON.
func translateComment(comment string, t reflect.Type) string {
	text := goTerms.Replace(strings.Join(strings.Fields(comment), " "))
	if text == "" {
		return ""
	}
	text = subject.ReplaceAllString(text, "")
	text = goName.ReplaceAllStringFunc(text, func(word string) string {
		if f, ok := t.FieldByName(word); ok && jsonKey(f) != "" && word != "ID" && word != "URL" {
			return "`" + jsonKey(f) + "`"
		}
		return strings.Trim(word, "[]")
	})
	return strings.ToUpper(text[:1]) + strings.TrimSuffix(text[1:], ".") + "."
}

// A comment above a group of fields must not become part of the description of the first field.
func TestFieldDescriptionsDescribeOneField(t *testing.T) {
	page := &apiPage{}
	page.readComments(t, "api")
	page.readComments(t, "rbac")
	for field, comment := range page.comments {
		if strings.HasPrefix(comment, "The following") {
			t.Errorf("%s: %s", field, comment)
		}
	}
}
