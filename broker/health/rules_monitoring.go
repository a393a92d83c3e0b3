package health

const (
	monitoringGapImpact = "Some problems and lags are not reported in the meantime."
	monitoringGapAdvice = "Run this command on the broker that does not respond:"
)

func checkMonitoringGap(c *ruleEvaluation) {
	faultRule(monitoringGapImpact, monitoringGapAdvice, "felix doctor")(c)
	for _, b := range c.Brokers {
		if b.Version == "" && b.UnreachableFor == 0 && b.State != stateJoining && b.State != stateLeaving {
			c.raise(Problem{
				Broker:           b.Name,
				Description:      b.Name + " is reachable, but does not send its measurements to " + c.ReportingBroker,
				Impact:           monitoringGapImpact,
				Advice:           monitoringGapAdvice,
				SuggestedCommand: "felix doctor",
			})
		}
	}
}
