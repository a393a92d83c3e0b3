package record

import (
	"fmt"
	"strconv"
	"time"
)

// The broker interprets the headers with these names. It stores and delivers them like any other header.
const (
	// DeliverAtHeader holds the time before which no consumer group receives the record, as decimal
	// Unix milliseconds.
	DeliverAtHeader = "felix-deliver-at"
	// IDHeader holds the message ID by which the broker recognizes a duplicate of the record.
	IDHeader = "felix-id"
)

// MaxDelay is the longest time by which a record's delivery may be delayed: a leap year.
const MaxDelay = 366 * 24 * time.Hour

// maxDeliveryTimeDigits limits the value of DeliverAtHeader, so that it fits an int64 as microseconds.
const maxDeliveryTimeDigits = 15

// Lookup returns the value of the last header with the given name, and whether there is such a header.
// The value points into h, and is nil if it is null.
func (h Headers) Lookup(name string) (value []byte, ok bool) {
	for len(h) > 0 {
		var n, v []byte
		n, v, h = NextHeader(h)
		if n != nil && string(n) == name {
			value, ok = v, true
		}
	}
	return value, ok
}

// FormatDeliveryTime returns the value of DeliverAtHeader for t, rounded up to a millisecond. A time
// before 1970 becomes "0".
func FormatDeliveryTime(t time.Time) string {
	return strconv.FormatInt(max(t.Add(time.Millisecond-1).UnixMilli(), 0), 10)
}

// DeliveryMicros returns the time in DeliverAtHeader as Unix microseconds, or 0 if there is no such
// header. It returns 0 and an error if the value is not a decimal number of at most 15 digits.
func DeliveryMicros(h Headers) (int64, error) {
	value, ok := h.Lookup(DeliverAtHeader)
	if !ok {
		return 0, nil
	}
	value = value[:min(len(value), 32)] // enough for the error; avoids copying a long value
	millis, err := strconv.ParseUint(string(value), 10, 64)
	if err != nil || len(value) > maxDeliveryTimeDigits {
		return 0, fmt.Errorf("header %s is %q; it must be a time in Unix milliseconds",
			DeliverAtHeader, string(value))
	}
	return int64(millis) * 1000, nil
}

// LatestDeliveryMicros returns the latest delivery time of the records in Unix microseconds, or 0 if no
// record has a delivery time. A record with a malformed attribute prefix has no delivery time. The error is
// that of DeliveryMicros.
func LatestDeliveryMicros(records []byte) (latest int64, err error) {
	_, latest, err = ScanTimes(records)
	return latest, err
}

// ScanTimes returns the results of TimestampsOf and LatestDeliveryMicros from a single walk of the records.
func ScanTimes(records []byte) (t Timestamps, latest int64, err error) {
	for len(records) > 0 {
		var b []byte
		b, records = Next(records)
		t.add(b)
		if len(b) == 0 || b[0]&FlagHasHeaders == 0 {
			continue
		}
		_, headers, _ := SplitAttributes(b)
		micros, err := DeliveryMicros(headers)
		if err != nil {
			return Timestamps{}, 0, err
		}
		latest = max(latest, micros)
	}
	return t, latest, nil
}
