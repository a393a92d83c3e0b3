// The charts of one stream or group, from the measurements that the brokers keep for 15 minutes.

import {fetchJSON} from './api.js'
import {plot} from './metrics.js'
import {h, isoTime, parseName} from './ui.js'

export const maxTrendStreams = 50

// loadTrend polls the sum over the streams that getStreams returns, in the namespace of the page's stream. A failure
// affects only the charts.
export function loadTrend(page, getStreams, group = '') {
  const {tenant_id, namespace} = parseName(page.params.stream)
  const get = () => {
    const streams = getStreams().map(stream => ['stream', stream])
    const query = new URLSearchParams([...Object.entries({tenant_id, namespace, group}), ...streams])
    return fetchJSON(`/console/trend?${query}`).catch(error => ({error}))
  }
  page.poll('trend', get, 5000)
}

// trendCharts plots the page's trend. current has the latest values, which end each line.
export function trendCharts({status, trend}, charts, current, problems) {
  const past = trend?.points?.toReversed() ?? [current],
    points = [...past, {...past.at(-1), incomplete: false, ...current}],
    step_seconds = trend?.step_seconds ?? 1
  const span = {from: isoTime(Date.parse(status.time) - past.length * step_seconds * 1000), step_seconds, live: true}
  const metrics = Object.fromEntries(charts.map(c => [c.name, points.at(-1)[c.field] ?? 0]))
  const valuesOf = chart => points.map(p => (p.incomplete ? null : (p[chart.field] ?? 0)))
  return [
    h(
      'section.plots',
      charts.map(chart => plot({status: {metrics, problems}, span}, {...chart, values: valuesOf(chart)})),
    ),
    trend?.error && h('p.row.soft', `The charts have only the current values: ${trend.error.message}.`),
  ]
}
