package web

import (
	"bytes"
	"cmp"
	"encoding/base64"
	jsonv1 "encoding/json"
	"encoding/json/jsontext"
	"encoding/json/v2"
	"errors"
	"fmt"
	"io"
	"net/http"
	"reflect"
	"slices"
	"strings"
	"time"

	"felix/broker/api"
)

// Limits on a JSON request body.
const (
	MaxBodyBytes = 64 << 10
	// BodyTimeout limits the time in which a client sends its request.
	BodyTimeout = 10 * time.Second
	// maxBodyValues limits the array elements and object fields. Decoding allocates about 30 times the size of a list
	// of empty strings. The largest valid requests have a few hundred values.
	maxBodyValues = 2048
)

// bodyOptions implements "Request bodies" in the package comment.
var bodyOptions = json.JoinOptions(jsonv1.DefaultOptionsV1(), jsonv1.ReportErrorsWithLegacySemantics(false),
	json.RejectUnknownMembers(true), jsontext.AllowInvalidUTF8(false), jsontext.AllowDuplicateNames(false))

// readBody decodes the request's JSON object into body.
func readBody(r *Request, body any) error {
	text, err := io.ReadAll(http.MaxBytesReader(r.Writer, r.Body, MaxBodyBytes))
	if _, isTooLarge := errors.AsType[*http.MaxBytesError](err); isTooLarge {
		return NewError(http.StatusRequestEntityTooLarge, api.CodeTooLarge,
			fmt.Sprintf("request body is larger than %d bytes", MaxBodyBytes))
	}
	if err != nil {
		return Invalidf("invalid request body: %v", err)
	}
	return decodeBody(text, body)
}

func decodeBody(text []byte, body any) error {
	decoder := jsontext.NewDecoder(bytes.NewBuffer(text), bodyOptions)
	err := checkValueCount(text)
	if err == nil {
		err = json.UnmarshalDecode(decoder, body)
	}
	if err == nil {
		if _, err := decoder.ReadToken(); err == io.EOF {
			return nil
		}
		err = errors.New("unexpected data after the JSON object")
	}
	if field, ok := errors.AsType[*json.SemanticError](err); ok && field.Err == json.ErrUnknownName {
		return NewUnsupportedError(http.StatusBadRequest, api.CodeInvalidRequest,
			fmt.Sprintf("invalid request body: unknown field %q; %s", field.JSONPointer.LastToken(), UnsupportedRemedy))
	}
	return Invalidf("invalid request body: %s", describeBodyError(text, err))
}

// kindNames has the names of the kinds of JSON values for which jsontext.Kind.String returns a token.
var kindNames = map[jsontext.Kind]string{'{': "object", '[': "array", 't': "bool", 'f': "bool"}

// describeBodyError describes a decoding error in terms of the JSON, without Go type names.
func describeBodyError(text []byte, err error) string {
	syntax, isSyntax := errors.AsType[*jsontext.SyntacticError](err)
	value, isValue := errors.AsType[*json.SemanticError](err)
	switch {
	case len(bytes.TrimSpace(text)) == 0:
		return "it is empty; send a JSON object"
	case errors.Is(err, io.ErrUnexpectedEOF):
		return "the JSON is truncated"
	case isSyntax && syntax.Err == jsontext.ErrDuplicateName:
		return fmt.Sprintf("it has the field %.100q twice; give it once", syntax.JSONPointer.LastToken())
	case isSyntax && jsonv1.Valid(text): // The other rules that are stricter than encoding/json concern Unicode.
		return fmt.Sprintf("it is not valid UTF-8, or has an unpaired surrogate, at byte %d; "+
			"send binary data in a base64 field", syntax.ByteOffset)
	case isSyntax:
		return fmt.Sprintf("JSON syntax error at byte %d", syntax.ByteOffset)
	case !isValue:
		return err.Error()
	}
	field := strings.Join(slices.Collect(value.JSONPointer.Tokens()), ".")
	kind := cmp.Or(kindNames[value.JSONKind], value.JSONKind.String())
	if value.JSONKind == '0' && len(value.JSONValue) > 0 { // The field takes numbers, but not this one.
		kind += fmt.Sprintf(" %.40s", []byte(value.JSONValue))
	}
	switch _, isBase64 := errors.AsType[base64.CorruptInputError](err); {
	case field == "":
		return fmt.Sprintf("it is a JSON %s; send an object", kind)
	case isBase64:
		return fmt.Sprintf("%s has %v; send standard base64 with padding", field, value.Err)
	case value.GoType == reflect.TypeFor[time.Time]():
		return field + " is not a time; " + timeRemedy
	}
	return fmt.Sprintf("%s is a JSON %s, which is not valid for this field", field, kind)
}

// checkValueCount rejects JSON that has more than about maxBodyValues values, without decoding it.
// It counts the commas outside strings.
func checkValueCount(text []byte) error {
	commas, inString := 0, false
	for i := 0; i < len(text); i++ {
		switch {
		case text[i] == '\\':
			i++ // skip the escaped character, which may be a quote
		case text[i] == '"':
			inString = !inString
		case text[i] == ',' && !inString:
			commas++
		}
	}
	if commas >= maxBodyValues {
		return fmt.Errorf("it has %d fields and list elements, and the limit is %d; send shorter lists",
			commas+1, maxBodyValues)
	}
	return nil
}
