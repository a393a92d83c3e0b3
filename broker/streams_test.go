package broker

import (
	"fmt"
	"math/rand"
	"reflect"
	"testing"
	"testing/quick"

	"felix/broker/internal/base/model"
)

// A field that is added to a public struct but not to its conversion would be ignored silently.
func TestConversionsKeepEveryField(t *testing.T) {
	check := func(public, internal any) {
		for field, want := range reflect.ValueOf(public).Fields() {
			got := reflect.ValueOf(internal).FieldByName(field.Name)
			if field.Name == "Tiering" { // The catalog sets the remaining field.
				tiering := got.Interface().(model.Tiering)
				got = reflect.ValueOf(Tiering{tiering.IsEnabled, tiering.LocalMaxAge, tiering.LocalMaxBytes})
			}
			if field.Name == "InMemory" {
				got = reflect.ValueOf(!internal.(model.StreamConfig).Durable)
			}
			if !want.IsZero() && fmt.Sprint(got) != fmt.Sprint(want) {
				t.Errorf("%T.%s: got %v, want %v", public, field.Name, got, want)
			}
		}
	}
	err := quick.Check(func(stream StreamConfig, delivery DeliveryLimits) bool {
		stream.Durable = !stream.InMemory
		check(stream, stream.toModel())
		check(delivery, delivery.withBudget(1))
		return !t.Failed()
	}, &quick.Config{Rand: rand.New(rand.NewSource(1))})
	if err != nil {
		t.Error(err)
	}
}
