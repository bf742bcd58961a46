package testmember_test

import (
	"testing"

	"example/testmember"
)

func TestGreeting(t *testing.T) {
	client := testmember.Start(t)
	if _, err := client.Put(t.Context(), "greeting", "hello"); err != nil {
		t.Fatal(err)
	}
	found, err := client.Get(t.Context(), "greeting")
	if err != nil || found.Count != 1 || string(found.Kvs[0].Value) != "hello" {
		t.Fatalf("got %v, %v", found, err)
	}
}
