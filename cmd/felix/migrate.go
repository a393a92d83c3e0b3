package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"felix/cmd/felix/migrate"
)

// maxNamesPerFinding limits the objects that the table format names for one difference.
const maxNamesPerFinding = 10

func (a *app) migrateCommand() *cobra.Command {
	var propertiesFile, caFile string
	var timeout time.Duration
	check := simpleCommand("check BOOTSTRAP-SERVERS", "Report what would behave differently on felix", 1,
		func(cmd *cobra.Command, args []string) error {
			client, err := newKafkaClient(cmd, args[0], propertiesFile, caFile)
			if err != nil {
				return err
			}
			defer client.Close()
			ctx, cancel := context.WithTimeout(cmd.Context(), timeout)
			defer cancel()
			snapshot, err := migrate.Read(ctx, client)
			if err != nil {
				return cmp.Or(cmd.Context().Err(), explainKafkaError(args[0], err))
			}
			findings := migrate.Check(snapshot)
			return cmp.Or(a.printFindings(cmd, snapshot, findings), migrationError(snapshot, findings))
		})
	check.Long = "Read a Kafka cluster without changing it, and report the topics, settings, ACLs, users and groups\n" +
		"that would behave differently on felix. The Kafka user needs DESCRIBE on the cluster, and DESCRIBE and\n" +
		"DESCRIBE_CONFIGS on all topics. Exits with 4 if it lacks one of these, and with 1 if felix would\n" +
		"reject something or a request failed. Other differences do not change the exit code."
	check.Example = "  felix migrate check kafka-1:9092,kafka-2:9092 --command-config admin.properties"
	check.Annotations[outputFormatsAnnotation] = listOutputFormats
	flags := check.Flags()
	flags.StringVar(&propertiesFile, "command-config", "",
		"properties `file` of a Java client, for TLS and for SASL PLAIN or SCRAM")
	flags.StringVar(&caFile, "kafka-ca", "", "PEM `file` with Kafka's CA certificates; replaces the trust store")
	flags.DurationVar(&timeout, "timeout", 2*time.Minute, "time limit for reading the cluster")
	return parentCommand("migrate", "Prepare a move from Kafka to felix", check)
}

func newKafkaClient(cmd *cobra.Command, servers, propertiesFile, caFile string) (client *kgo.Client, err error) {
	var properties []byte
	if propertiesFile != "" {
		if properties, err = os.ReadFile(propertiesFile); err != nil {
			return nil, err
		}
	}
	options, err := migrate.ClientOptions(string(properties), caFile)
	if err == nil {
		client, err = kgo.NewClient(append(options,
			kgo.SeedBrokers(strings.Split(servers, ",")...), kgo.ClientID("felix-migrate"), kgo.DisableClientMetrics())...)
	}
	if err != nil {
		return nil, usageError(cmd, err.Error())
	}
	return client, nil
}

func explainKafkaError(servers string, err error) error {
	summary := "cannot read the Kafka cluster at " + servers
	if errors.Is(err, kerr.SaslAuthenticationFailed) || errors.Is(err, kerr.UnsupportedSaslMechanism) {
		return &userError{exitDenied, summary, err.Error(), "check sasl.mechanism and sasl.jaas.config in the properties"}
	}
	return &userError{
		exitUnavailable, summary, err.Error(),
		"check the address and --timeout; for TLS or SASL, add `--command-config FILE` with a Java client's properties",
	}
}

// printFindings prints each difference once, followed by the objects that have it.
func (a *app) printFindings(cmd *cobra.Command, s *migrate.Snapshot, findings []migrate.Finding) error {
	if a.isStructuredOutput() {
		return printList(a, cmd, findings, "", nil, 0, nil)
	}
	var lines []string
	terminal := a.outputTerminal()
	add := func(indent int, text string) {
		lines = append(lines, terminal.Wrap(indent, replaceControlChars(text))...)
	}
	for rest := findings; len(rest) > 0; {
		first := rest[0]
		var names []string
		for len(rest) > 0 && rest[0].Result == first.Result && rest[0].Kind == first.Kind &&
			rest[0].Difference == first.Difference && rest[0].Next == first.Next {
			names, rest = append(names, rest[0].Name), rest[1:]
		}
		if hidden := len(names) - maxNamesPerFinding; hidden > 0 && a.outputFormat != "wide" {
			names = append(names[:maxNamesPerFinding], fmt.Sprintf("and %d more, which -o wide lists", hidden))
		}
		add(0, first.Result+": "+first.Difference)
		for _, name := range names {
			add(2, first.Kind+": "+cmp.Or(name, "any"))
		}
		add(2, "next: "+first.Next)
		lines = append(lines, "")
	}
	add(0, fmt.Sprintf("Read %s, %s, %s and %s: %s.", pluralize(len(s.Topics), "topic"), pluralize(len(s.ACLs), "ACL"),
		pluralize(len(s.Users), "user"), pluralize(len(s.Groups), "group"), pluralize(len(findings), "finding")))
	_, err := fmt.Fprintln(a.stdout, strings.Join(lines, "\n"))
	return err
}

// migrationError returns the error that determines the exit code of felix migrate check.
func migrationError(s *migrate.Snapshot, findings []migrate.Finding) error {
	if len(findings) == 0 {
		return nil
	}
	const hint = "follow the next step of each finding above, and run the check again"
	switch first := findings[0]; {
	case slices.ContainsFunc(s.Gaps, migrate.Gap.IsDenied):
		return &userError{exitDenied, "the check is incomplete", "the Kafka user lacks a permission", hint}
	case first.Result == migrate.Unread:
		return &userError{exitFailure, "the check is incomplete", first.Difference, hint}
	case first.Result == migrate.Rejected:
		return &userError{exitFailure, "felix would reject the " + first.Kind + " " + first.Name, first.Difference, hint}
	}
	return nil
}
