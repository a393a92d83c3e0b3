// Package machine checks whether a Linux host is configured well for a broker. It inspects the
// disk, socket buffers, resource limits, CPUs and kernel features.
//
// The broker runs the checks on behalf of `felix doctor`, because only the broker's process sees
// its own mounts, limits and sandbox. The results are advisory and never change an exit code.
// Package health reports the conditions that affect users.
//
// AvailableMemory reports how much memory the process may use, for the default memory budget.
package machine
