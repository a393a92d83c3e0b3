package model

// Longest combines two defaults, in which a zero field sets no limit. The result keeps every record that either keeps.
func (r Retention) Longest(other Retention) Retention {
	return Retention{MaxAge: longest(r.MaxAge, other.MaxAge), MaxSizeBytes: longest(r.MaxSizeBytes, other.MaxSizeBytes)}
}

func longest[T ~int64](a, b T) T {
	if a == 0 || b == 0 {
		return 0
	}
	return max(a, b)
}
