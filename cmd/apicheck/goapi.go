package main

import (
	"fmt"
	"go/types"
	"reflect"
	"slices"
	"strings"
)

// A lister describes a Go API as lines of text. Each line states one fact that a program can depend on.
type lister struct {
	module string
	stable []*types.Package
	// aliases maps a type of an unstable package to its name in a stable package.
	aliases map[*types.TypeName]string
	seen    map[*types.TypeName]bool
	lines   []string
	// leaks holds the reachable types that have no name in a stable package or in the standard library.
	leaks []string
}

// listGoAPI returns the sorted description of the stable packages and of every type that is reachable through them.
// It also returns the reachable types that programs cannot name without importing an unstable package.
func listGoAPI(module string, stable []*types.Package) (lines, leaks []string) {
	l := &lister{module: module, stable: stable}
	l.aliases = map[*types.TypeName]string{}
	l.seen = map[*types.TypeName]bool{}
	var objects []types.Object
	for _, pkg := range stable {
		for _, name := range pkg.Scope().Names() {
			if object := pkg.Scope().Lookup(name); object.Exported() {
				objects = append(objects, object)
			}
		}
	}
	slices.SortFunc(objects, func(a, b types.Object) int { return strings.Compare(l.name(a), l.name(b)) })
	for _, object := range objects {
		l.recordAlias(object)
	}
	for _, object := range objects {
		l.listObject(object)
	}
	slices.Sort(l.lines)
	slices.Sort(l.leaks)
	return l.lines, l.leaks
}

func (l *lister) add(format string, args ...any) {
	l.lines = append(l.lines, fmt.Sprintf(format, args...))
}

// name returns the qualified name of a package-level object, without the module path.
func (l *lister) name(object types.Object) string {
	return strings.TrimPrefix(object.Pkg().Path(), l.module+"/") + "." + object.Name()
}

// recordAlias makes object the name of an unstable type if it is the first alias of that type.
func (l *lister) recordAlias(object types.Object) {
	_, isType := object.(*types.TypeName)
	named, isNamed := types.Unalias(object.Type()).(*types.Named)
	if !isType || !isNamed {
		return
	}
	target := named.Obj()
	if !l.isStandard(target.Pkg()) && !slices.Contains(l.stable, target.Pkg()) && l.aliases[target] == "" {
		l.aliases[target] = l.name(object)
	}
}

// isStandard reports whether pkg is in the standard library. The package of predeclared types is nil.
func (l *lister) isStandard(pkg *types.Package) bool {
	if pkg == nil {
		return true
	}
	first, _, _ := strings.Cut(pkg.Path(), "/")
	return !strings.Contains(first, ".") && !strings.HasPrefix(pkg.Path(), l.module+"/")
}

func (l *lister) listObject(object types.Object) {
	name := l.name(object)
	text := l.typeText(object.Type())
	switch object := object.(type) {
	case *types.Const:
		l.add("%s const %s = %s", name, text, object.Val().ExactString())
	case *types.Var:
		l.add("%s var %s", name, text)
	case *types.Func:
		l.add("%s %s", name, text)
	case *types.TypeName:
		if text != name {
			l.add("%s = %s", name, text)
		}
	}
}

// visit returns the name of a defined type, and lists the type when it is first reached.
func (l *lister) visit(t *types.Named) string {
	object := t.Obj()
	if object.Pkg() == nil {
		return object.Name()
	}
	name, hasAlias := l.aliases[object]
	if !hasAlias {
		name = l.name(object)
	}
	if name == "encoding/json/jsontext.Value" {
		return "encoding/json.RawMessage" // an alias since Go 1.27, and the name in the baseline
	}
	if l.seen[object] || l.isStandard(object.Pkg()) {
		return name
	}
	l.seen[object] = true
	if !hasAlias && !slices.Contains(l.stable, object.Pkg()) {
		l.leaks = append(l.leaks, name)
	}
	l.listType(name, t.Origin())
	return name
}

func (l *lister) listType(name string, t *types.Named) {
	definition := "struct"
	if fields, ok := t.Underlying().(*types.Struct); ok {
		l.listFields(name, fields)
	} else {
		definition = l.typeText(t.Underlying())
	}
	l.add("%s type%s %s", name, l.typeParamsText(t.TypeParams()), definition)

	valueMethods := types.NewMethodSet(t)
	for method := range types.NewMethodSet(types.NewPointer(t)).Methods() {
		object := method.Obj()
		if !object.Exported() {
			continue
		}
		receiver := "pointer"
		if valueMethods.Lookup(object.Pkg(), object.Name()) != nil {
			receiver = "value"
		}
		l.add("%s.%s %s method %s", name, object.Name(), receiver, l.typeText(method.Type()))
	}
}

// listFields lists the exported fields of a struct, including the fields that unexported embedded structs promote.
func (l *lister) listFields(name string, t *types.Struct) {
	for i := range t.NumFields() {
		field := t.Field(i)
		if field.Exported() {
			l.add("%s.%s", name, l.fieldText(field, t.Tag(i)))
			continue
		}
		inner := field.Type()
		if pointer, ok := inner.(*types.Pointer); ok {
			inner = pointer.Elem()
		}
		if promoted, ok := inner.Underlying().(*types.Struct); ok && field.Embedded() {
			l.listFields(name, promoted)
		}
	}
}

func (l *lister) fieldText(field *types.Var, tag string) string {
	kind := " field "
	if field.Embedded() {
		kind = " embedded "
	}
	text := field.Name() + kind + l.typeText(field.Type())
	if key, _, _ := strings.Cut(reflect.StructTag(tag).Get("json"), ","); key != "" {
		text += " json:" + key
	}
	return text
}

// typeText formats t and visits the defined types in it. Unlike types.TypeString, it resolves aliases and omits the
// names of parameters, and its output does not depend on the toolchain.
func (l *lister) typeText(t types.Type) string {
	switch t := types.Unalias(t).(type) {
	case *types.Basic:
		return types.Typ[t.Kind()].Name()
	case *types.Named:
		if t.TypeArgs().Len() == 0 {
			return l.visit(t)
		}
		var args []string
		for arg := range t.TypeArgs().Types() {
			args = append(args, l.typeText(arg))
		}
		return l.visit(t) + "[" + strings.Join(args, ", ") + "]"
	case *types.TypeParam:
		return fmt.Sprintf("$%d", t.Index())
	case *types.Pointer:
		return "*" + l.typeText(t.Elem())
	case *types.Slice:
		return "[]" + l.typeText(t.Elem())
	case *types.Array:
		return fmt.Sprintf("[%d]%s", t.Len(), l.typeText(t.Elem()))
	case *types.Map:
		return "map[" + l.typeText(t.Key()) + "]" + l.typeText(t.Elem())
	case *types.Chan:
		prefixes := [...]string{types.SendRecv: "chan ", types.SendOnly: "chan<- ", types.RecvOnly: "<-chan "}
		return prefixes[t.Dir()] + l.typeText(t.Elem())
	case *types.Signature:
		text := "func" + l.typeParamsText(t.TypeParams()) + l.tupleText(t.Params(), t.Variadic())
		if t.Results().Len() > 0 {
			text += " " + l.tupleText(t.Results(), false)
		}
		return text
	case *types.Struct:
		var fields []string
		for i := range t.NumFields() {
			fields = append(fields, l.fieldText(t.Field(i), t.Tag(i)))
		}
		return "struct{" + strings.Join(fields, "; ") + "}"
	case *types.Interface:
		// All methods are on one line, because a new method breaks every implementation.
		var elements []string
		for embedded := range t.EmbeddedTypes() {
			elements = append(elements, l.typeText(embedded))
		}
		for method := range t.ExplicitMethods() {
			elements = append(elements, method.Name()+" "+l.typeText(method.Type()))
		}
		return "interface{" + strings.Join(elements, "; ") + "}"
	case *types.Union:
		var terms []string
		for term := range t.Terms() {
			text := l.typeText(term.Type())
			if term.Tilde() {
				text = "~" + text
			}
			terms = append(terms, text)
		}
		return strings.Join(terms, " | ")
	}
	panic(fmt.Sprintf("BUG: unknown kind of type %T", t))
}

func (l *lister) tupleText(tuple *types.Tuple, isVariadic bool) string {
	var texts []string
	for variable := range tuple.Variables() {
		texts = append(texts, l.typeText(variable.Type()))
	}
	if last := len(texts) - 1; isVariadic {
		texts[last] = "..." + strings.TrimPrefix(texts[last], "[]")
	}
	return "(" + strings.Join(texts, ", ") + ")"
}

func (l *lister) typeParamsText(params *types.TypeParamList) string {
	if params.Len() == 0 {
		return ""
	}
	var constraints []string
	for param := range params.TypeParams() {
		constraints = append(constraints, l.typeText(param.Constraint()))
	}
	return "[" + strings.Join(constraints, ", ") + "]"
}
