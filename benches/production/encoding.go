package main

// The parts that all of Kubernetes' stored objects have: protobuf fields, metadata and managedFields.

import (
	"encoding/hex"
	"math/rand/v2"
	"strings"

	"google.golang.org/protobuf/encoding/protowire"
)

// field encodes a string, or a message that consists of the parts.
func field(tag protowire.Number, parts ...string) string {
	length := 0
	for _, part := range parts {
		length += len(part)
	}
	var buffer [16]byte
	head := protowire.AppendVarint(protowire.AppendTag(buffer[:0], tag, protowire.BytesType), uint64(length))
	var out strings.Builder
	out.Grow(len(head) + length)
	out.Write(head)
	for _, part := range parts {
		out.WriteString(part)
	}
	return out.String()
}

func varint(tag protowire.Number, value int) string {
	var buffer [16]byte
	return string(protowire.AppendVarint(protowire.AppendTag(buffer[:0], tag, protowire.VarintType), uint64(value)))
}

// timestamp counts from a fixed day, so that a value does not depend on when it is generated.
func timestamp(tag protowire.Number, seconds int) string {
	return field(tag, varint(1, 1_800_000_000+seconds), varint(2, 0))
}

// pairs encodes a map of strings from its keys and values in turn.
func pairs(tag protowire.Number, texts ...string) (encoded string) {
	for i := 0; i < len(texts); i += 2 {
		encoded += field(tag, field(1, texts[i]), field(2, texts[i+1]))
	}
	return encoded
}

// quantities is like pairs, for amounts of CPU or memory.
func quantities(tag protowire.Number, texts ...string) (encoded string) {
	for i := 0; i < len(texts); i += 2 {
		encoded += field(tag, field(1, texts[i]), field(2, field(1, texts[i+1])))
	}
	return encoded
}

// envelope is an object as the API server stores it.
func envelope(apiVersion, kind string, parts ...string) string {
	return "k8s\x00" + field(1, field(1, apiVersion), field(2, kind)) + field(2, parts...) + "\x1a\x00\x22\x00"
}

// identity is the beginning of an object's metadata.
func identity(namespace, name, uid string, generation, created int) string {
	return field(1, name) + field(2) + field(3, namespace) + field(4) + field(5, uid) + field(6) +
		varint(7, generation) + timestamp(8, created)
}

func owner(apiVersion, kind, name, uid string) string {
	return field(13, field(1, kind), field(3, name), field(4, uid), field(5, apiVersion), varint(6, 1), varint(7, 1))
}

// managed is an entry of managedFields.
func managed(manager, apiVersion, subresource string, seconds int, fields string) string {
	return field(17, field(1, manager), field(2, "Update"), field(3, apiVersion), timestamp(4, seconds),
		field(6, "FieldsV1"), field(7, field(1, fields)), field(8, subresource))
}

// fieldSet is the JSON of managedFields. names has the plain fields, with spaces between them.
func fieldSet(names string, nested ...string) string {
	var all []string
	for name := range strings.FieldsSeq(names) {
		if name != "." {
			name = "f:" + name
		}
		all = append(all, `"`+name+`":{}`)
	}
	return "{" + strings.Join(append(all, nested...), ",") + "}"
}

// subset is a field of a fieldSet that has fields itself.
func subset(name, names string, nested ...string) string {
	return `"f:` + name + `":` + fieldSet(names, nested...)
}

// element is the part of a fieldSet for the element of a list whose key has the value.
func element(key, value, names string, nested ...string) string {
	return `"k:{\"` + key + `\":\"` + value + `\"}":` + fieldSet(names, nested...)
}

// seeded returns the same numbers for the same purpose and id.
func seeded(purpose string, id int) *rand.Rand {
	var seed uint64
	for _, letter := range []byte(purpose) {
		seed = seed*131 + uint64(letter)
	}
	const odd = 0x9e3779b97f4a7c15 // spreads small numbers over all bits
	return rand.New(rand.NewPCG(seed*odd, uint64(id)*odd))
}

func pick[T any](random *rand.Rand, choices ...T) T { return choices[random.IntN(len(choices))] }

func hexadecimal(random *rand.Rand, bytes int) string {
	raw := make([]byte, bytes)
	for i := range raw {
		raw[i] = byte(random.Uint32())
	}
	return hex.EncodeToString(raw)
}

func uid(purpose string, id int) string {
	h := hexadecimal(seeded(purpose, id), 16)
	return h[:8] + "-" + h[8:12] + "-4" + h[13:16] + "-a" + h[17:20] + "-" + h[20:]
}

// suffix looks like the random end of a generated name. It differs for all ids below 27 to the fifth.
func suffix(id int) string {
	const letters = "bcdfghjklmnpqrstvwxz2456789"
	var name [5]byte
	for i, rest := 0, id*7_654_321; i < len(name); i, rest = i+1, rest/len(letters) {
		name[i] = letters[rest%len(letters)]
	}
	return string(name[:])
}
