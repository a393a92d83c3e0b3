//go:build race

package kafka_test

const isRaceBuild = true
