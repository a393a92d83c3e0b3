package wire

import "slices"

// NamedFeatures is a set of the features that the handshake lists by name, because both feature words are
// full. The bits are never sent.
type NamedFeatures uint32

const (
	// NamedTransactions enables Transact.
	NamedTransactions NamedFeatures = 1 << iota
	// NamedTiering enables StreamCreate.Tiered and the local limits.
	NamedTiering
)

// featureNames holds the name of each bit of NamedFeatures, starting with the lowest bit.
var featureNames = []string{"transactions", "tiering"}

// maxFeatureNames limits the names in one handshake message.
const maxFeatureNames = 256

// Has reports whether f includes all features of want.
func (f NamedFeatures) Has(want NamedFeatures) bool { return f&want == want }

// namedFeaturesField encodes or decodes an array of feature names that is omitted when empty. Decoding
// ignores unknown names.
func (f *fieldCodec) namedFeaturesField(name string, v *NamedFeatures) {
	has := *v != 0
	if !f.isPresent(name, &has) {
		return
	}
	if f.input == nil {
		f.writeKey(name)
		f.output = v.appendJSON(f.output)
		return
	}
	value := f.readArray(name)
	if value == nil {
		return
	}
	forEachElement(value, func(i int, raw []byte) bool {
		if i == maxFeatureNames || raw[0] != '"' {
			f.fail(name, "must be an array of at most "+itoa(maxFeatureNames)+" strings")
			return false
		}
		if bit := slices.Index(featureNames, string(unescape(raw[1:len(raw)-1]))); bit >= 0 {
			*v |= 1 << bit
		}
		return true
	})
}

// appendJSON appends the names of the features as a JSON array.
func (f NamedFeatures) appendJSON(dst []byte) []byte {
	dst = append(dst, '[')
	separator := ""
	for bit, name := range featureNames {
		if f.Has(1 << bit) {
			dst = appendJSONString(append(dst, separator...), name)
			separator = ","
		}
	}
	return append(dst, ']')
}
