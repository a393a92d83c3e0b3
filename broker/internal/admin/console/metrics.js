// Plots and tables for the metrics in a status.

import {hotKeyList, severityOf} from './problems.js'
import {
  addressElement,
  emptyMessage,
  formatBytes,
  formatClock,
  formatCount,
  formatDuration,
  formatNumber,
  formatPercent,
  h,
  href,
  isoTime,
  link,
  nameElement,
  streamName,
  table,
  withUnit,
} from './ui.js'

const lagCodes = ['subscriber-lag', 'retention-overrun', 'backlog-full']
const diskSpaceCodes = ['disk-full', 'disk-filling']

// codesBySeries lists the problem codes whose severity colors each series.
const codesBySeries = {
  lag: ['subscriber-lag'],
  ack_p99: ['disk-slow'],
  sync_p99: ['disk-slow'],
  disk_free: diskSpaceCodes,
  dead_letters: ['group-stuck', 'key-blocked'],
  waiting: ['memory-full'],
  busiest_core: ['core-hot'],
  starved: ['cpu-starved'],
  udp_drops: ['udp-drops'],
  brokers: ['node-down'],
  leaderless: ['no-quorum'],
}

const formats = {
  '/s': n => `${formatNumber(n)} /s`,
  'bytes/s': n => `${formatBytes(n)}/s`,
  bytes: formatBytes,
  seconds: formatDuration,
  share: formatPercent,
}

// svgPath returns an SVG path for values in a 100 by 100 box, with gaps where the broker was not running.
const svgPath = (values, top) =>
  values
    .map((value, i) => {
      const point = `${((100 * i) / (values.length - 1 || 1)).toFixed(1)} ${(100 - (100 * value) / top).toFixed(1)}`
      if (value === null) return ''
      return (values[i - 1] ?? null) === null ? `M${point}h0` : `L${point}`
    })
    .join('')

const timeSteps = [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 10800, 21600, 43200, 86400]

// axisStep returns a round distance between the three labels of a y axis that reaches at least highest.
function axisStep(highest, unit) {
  const half = highest / 2
  if (!(half > 0)) return unit === 'share' ? 0.5 : unit?.startsWith('bytes') ? 512 : 1
  if (unit === 'seconds' && half > 0.5) return timeSteps.find(step => step >= half) ?? 86400 * Math.ceil(half / 86400)
  if (unit?.startsWith('bytes')) return 2 ** Math.max(0, Math.ceil(Math.log2(half)))
  const power = 10 ** Math.floor(Math.log10(half))
  const step = power * [1, 2, 3, 4, 5, 10].find(factor => factor * power >= half * 0.999999)
  return Math.max(step, {seconds: 1e-5, share: 0.001, '/s': 0.1}[unit] ?? 1) // the smallest step that a label shows
}

const compactNumber = new Intl.NumberFormat('en', {notation: 'compact'})

// yAxis labels the top, the middle and the bottom of a plot.
function yAxis(step, unit) {
  const format = unit === '/s' || !unit ? n => compactNumber.format(n) : formats[unit]
  return h(
    'div.y-axis',
    [2 * step, step].map(value => h('span', format(value).replace(/\.0+ /, ' '))),
    h('span', '0'),
  )
}

// plot shows a series with its baseline and yesterday's values. A click opens the overview at that time,
// unless the span is live, which means that the history does not have it.
export function plot({status, span, yesterday}, {name, title, unit, values}) {
  const write = value => (value === undefined ? '–' : (formats[unit] ?? formatNumber)(value))
  const before = yesterday?.series.find(line => line.name === name)?.values ?? []
  const step = axisStep(Math.max(...values, ...before), unit),
    top = 2 * step,
    severity = severityOf(status, codesBySeries[name] ?? []),
    usual = status.baseline?.[name]
  const timeAt = share =>
    Date.parse(span.from) + Math.round(share * (values.length - 1)) * span.step_seconds * 1000
  const tick = share =>
    h(
      'time',
      span.step_seconds > 3600
        ? isoTime(timeAt(share)).slice(5, 10)
        : formatClock(timeAt(share)).slice(0, span.live ? 8 : 5),
    )
  const onclick = event => {
    const box = event.currentTarget.getBoundingClientRect()
    location.hash = href('overview', {at: isoTime(timeAt((event.clientX - box.left) / box.width))})
  }
  return h(
    'figure',
    {'data-key': name},
    h('figcaption.soft', title),
    h('b', withUnit(write(status.metrics[name]), severity)),
    yAxis(step, unit),
    h(
      'svg',
      {viewBox: '0 0 100 100', preserveAspectRatio: 'none', role: 'img', class: span.live && 'live', onclick: span.live ? null : onclick},
      h(
        'title',
        `From 0 to ${write(top)}${yesterday ? '; yesterday in gray' : ''}.`,
        !span.live && ' Click to go back in time.',
      ),
      h('path.grid', {d: 'M0 0h100M0 50h100'}),
      h('path.yesterday', {d: svgPath(before, top)}),
      h('path', {class: severity, d: svgPath(values, top)}),
    ),
    h('div.axis', tick(0), usual >= 0 && h('span', `usually ${write(usual)}`), tick(1)),
  )
}

// plots shows the history of the page's span. It omits the time before the first value, so that the lines of a new broker
// fill their charts.
export function plots({status, span, yesterday}) {
  if (!span?.series.length) return
  const count = span.series[0].values.length,
    first = span.series[0].values.findIndex((_, i) => span.series.some(s => s.values[i] !== null))
  const start = status.historical ? 0 : Math.max(0, Math.min(first < 0 ? count : first, count - 2))
  const crop = range =>
    range && {
      ...range,
      from: isoTime(Date.parse(range.from) + start * range.step_seconds * 1000),
      series: range.series.map(s => ({...s, values: s.values.slice(start)})),
    }
  const cropped = {status, span: crop(span), yesterday: crop(yesterday)}
  const withLatest = s => s.values.map((value, i) => value ?? (i >= s.values.length - 2 ? status.metrics[s.name] : null) ?? null)
  return h(
    'section.plots',
    cropped.span.series.map(s => plot(cropped, {...s, title: s.name === 'lag' ? 'Maximum time lag' : s.title, values: withLatest(s)})),
  )
}

const maxBars = 32

// bars draws values on a scale from 0 to top. With more than maxBars values, each bar shows the maximum of
// several adjacent values.
function bars(values, top, severityFor) {
  const stride = Math.ceil(values.length / maxBars),
    shapes = []
  for (let i = 0; i < values.length; i += stride) {
    const highest = Math.max(...values.slice(i, i + stride)),
      height = Math.max(1, Math.round((18 * highest) / (top || 1)))
    const severity = severityFor(values.indexOf(highest, i))
    shapes.push(h('rect', {class: severity, x: (7 * i) / stride, y: 18 - height, width: 5, height}))
  }
  return h('svg', {width: 7 * shapes.length, height: 18, 'aria-hidden': true}, shapes)
}

const gauge = share =>
  h('svg.gauge.wide', {width: 72, height: 5}, h('rect', {width: 72 * share || 0, height: 5}))
export const emptyCell = () => h('span.unit', '–')
const durationCell = (seconds, severity) =>
  seconds ? withUnit(formatDuration(seconds), severity) : emptyCell()
const scope = ({tenant_id, namespace, stream}) => ({tenant_id, namespace, stream})

export function retentionLabel(s) {
  if (!s.durable) return 'in memory'
  if (s.cleanup_policy === 'compact') return 'compacted'
  if (s.retention_seconds) return withUnit(formatDuration(s.retention_seconds))
  return s.retention_bytes ? withUnit(formatBytes(s.retention_bytes * s.shards.length)) : 'unlimited'
}

function shardBars(status, s) {
  const rates = s.shards.map(shard => shard.in),
    hot = severityOf(status, ['shard-hot'], scope(s))
  const top = Math.max(...rates, (1.6 * s.in) / rates.length) // keep balanced shards low so that a hot shard stands out
  return bars(rates, top, shard => hot && severityOf(status, ['shard-hot'], {...scope(s), shard}))
}

// streamTable lists the streams, each linked to the page named target. If page is given, the table is
// sortable.
export function streamTable(status, target, page) {
  if (!status.stream_count) {
    return page?.params.find
      ? emptyMessage('No stream matches the search.')
      : emptyMessage(
          'No streams are visible to you. Create one with ',
          h('code', 'felix stream create orders'),
        )
  }
  return table(
    'streams',
    [
      ['Name', 'text name', s => link(target, {stream: streamName(s)}, nameElement(streamName(s))), 'name'],
      ['Records by shard', 'left wide', s => shardBars(status, s)],
      ['In/s', '', s => formatNumber(s.in), 'in'],
      ['Out/s', 'medium', s => formatNumber(s.out), 'out'],
      ['Ack p99', 'medium', s => durationCell(s.ack_p99_seconds), 'ack'],
      [
        'Time lag',
        'wrap',
        s => {
          const severity = severityOf(status, lagCodes, scope(s))
          return [
            severity && s.slowest_subscriber && [nameElement(s.slowest_subscriber, 'clip medium'), ' '],
            durationCell(s.lag_seconds, severity),
          ]
        },
        'lag',
      ],
      ['Stored', 'medium', s => withUnit(storedSize(status, s)), 'stored'],
      ['Retention', 'medium', retentionLabel],
    ],
    status.streams,
    streamName,
    page,
  )
}

// storedSize formats the size of a stream or shard. The size of a shard without a leader is unknown.
export const storedSize = (status, s) =>
  status.metrics?.leaderless && (s.shards ?? [s]).some(shard => !shard.broker)
    ? '?'
    : formatBytes(s.stored_bytes)

// compressionLabel formats a stream's compression setting, and its ratio if it has compressed records.
export function compressionLabel(s) {
  const setting = s.durable ? (s.compression ?? 'producer') : 'none'
  if (!s.saved_bytes) return setting
  const bytes = s.stored_bytes + s.saved_bytes
  return `${setting}, ratio ${(bytes / s.stored_bytes).toFixed(1)} (${formatBytes(bytes)} uncompressed)`
}

// lastPass formats the time since a stream or shard was last compacted by key.
const lastPass = (status, s) =>
  s.last_compaction
    ? `${formatDuration(Math.max((new Date(status.time) - new Date(s.last_compaction)) / 1000, 1))} ago`
    : 'none'

// compactionFacts returns the entries of a definition list for a compacted stream.
export const compactionFacts = (status, s) =>
  s.cleanup_policy
    ? [
        ['Policy', s.cleanup_policy],
        ['Uncompacted', formatBytes(s.uncompacted_bytes ?? 0)],
        ['Last pass', lastPass(status, s)],
      ]
    : []

// tieringFacts returns the rows that describe a stream with records in the object store.
export function tieringFacts(s) {
  if (!s.tiered && !s.tiered_bytes) return []
  const limits = [
    s.local_retention_seconds && formatDuration(s.local_retention_seconds),
    s.local_retention_bytes && `${formatBytes(s.local_retention_bytes)} per shard`,
  ]
  return [
    ['Local retention', limits.filter(Boolean).join(', ') || 'unlimited'],
    ['Only in the bucket', formatBytes(s.tiered_bytes ?? 0)],
  ]
}

const compactionColumns = status => [
  ['Uncompacted', 'medium', s => (s.broker ? withUnit(formatBytes(s.uncompacted_bytes ?? 0)) : emptyCell())],
  ['Last pass', 'medium', s => (s.broker ? lastPass(status, s) : emptyCell())],
]

// shardTable shows rows, which are the stream's shards with their index and, if known, their contents.
export const shardTable = (status, stream, rows) =>
  table(
    'shards',
    [
      ['Shard', 'left', ({shard}) => link('messages', {stream: streamName(stream), shard}, shard)],
      [
        'Leader',
        'left medium',
        s => (s.broker ? [nameElement(s.broker, 'clip'), h('span.unit', ` core ${s.core}`)] : emptyCell()),
      ],
      ['Hot keys', 'text medium', s => (s.keys ? hotKeyList(s.keys) : emptyCell())],
      ['First offset', 'wide', s => s.contents?.first_offset ?? emptyCell()],
      [
        'Next offset',
        'offset',
        ({contents}) =>
          contents
            ? [contents.next_offset, contents.last_stable_offset && h('small', `stable: ${contents.last_stable_offset}`)]
            : emptyCell(),
      ],
      ['Records', 'wide', s => (s.contents ? formatNumber(s.contents.records) : emptyCell())],
      [
        'In/s',
        '',
        s => withUnit(formatNumber(s.in), severityOf(status, ['shard-hot'], {...scope(stream), shard: s.shard})),
      ],
      ['Out/s', 'medium', s => formatNumber(s.out)],
      ['Ack p99', 'wide', s => durationCell(s.ack_p99_seconds)],
      [
        'Time lag',
        'wrap',
        s => durationCell(s.lag_seconds, severityOf(status, lagCodes, {...scope(stream), shard: s.shard})),
      ],
      ['Stored', 'medium', s => withUnit(storedSize(status, s))],
      ...(stream.cleanup_policy ? compactionColumns(status) : []),
    ],
    rows,
    s => s.shard,
  )

const groupLink = s => link('group', {stream: streamName(s), group: s.name}, nameElement(s.name))

// subscriberSeverity returns the severity of the problems of a subscription, or of a group on any shard.
const subscriberSeverity = (status, s, codes) =>
  severityOf(status, codes, {...scope(s), subscriber: s.name, ...(!s.group && {shard: s.shard})})

// oldestAge returns a function that formats the age of a group's oldest unprocessed record in a shard.
export const oldestAge = status => s =>
  s.oldest_time ? formatDuration(Math.max(0, Date.parse(status.time) - Date.parse(s.oldest_time)) / 1000) : '–'

// isKafkaGroup reports whether a group's name belongs to a Kafka consumer group, which has neither leases nor
// dead letters.
export const isKafkaGroup = name => name.startsWith('kafka:')

// groupTable lists the subscribers of a status, all of which must be consumer groups.
export function groupTable(status, page) {
  if (!status.subscriber_count) {
    return page.params.find
      ? emptyMessage('No group or stream name matches the search.')
      : emptyMessage(
          'No consumer groups are visible to you. Create one with ',
          h('code', 'felix group create STREAM GROUP'),
        )
  }
  const count = (field, ...codes) => s =>
    withUnit(formatNumber(s[field] ?? 0), s[field] && subscriberSeverity(status, s, codes))
  const queueCount = (...args) => s => (isKafkaGroup(s.name) ? emptyCell() : count(...args)(s))
  return table(
    'groups',
    [
      ['Name', 'text name', s => [groupLink(s), h('small', nameElement(streamName(s)))], 'name'],
      ['Ordering', 'left wide', s => s.ordering ?? h('span.unit', 'none')],
      ['Members', '', count('members')],
      ['Out/s', 'medium', s => formatNumber(s.read_rate), 'out'],
      ['Record lag', 'medium wrap', count('lag_records'), 'stored'],
      [
        'Time lag',
        'wrap',
        s => durationCell(s.lag_seconds, subscriberSeverity(status, s, lagCodes)),
        'lag',
      ],
      ['In flight', 'medium', queueCount('in_flight')],
      ['Delayed', 'medium', queueCount('delayed', 'backlog-full')],
      ['Blocked', 'medium', queueCount('key_blocked', 'key-blocked', 'backlog-full')],
      ['Dead letters', 'wrap', queueCount('dead_letters', 'group-stuck', 'key-blocked')],
    ],
    status.subscribers,
    s => [streamName(s), s.name],
    page,
  )
}

// isNamed reports whether s is the stored position of a named subscription, which has no page of its own.
const isNamed = s => s.group && s.name.startsWith('subscription:')

export function subscriberTable(status, page) {
  if (!status.subscriber_count) {
    return page?.params.find
      ? emptyMessage('No subscriber or stream name matches the search.')
      : emptyMessage('No subscribers are visible to you. Start one with ', h('code', 'felix sub STREAM'))
  }
  const severityFor = (s, codes) => subscriberSeverity(status, s, codes)
  return table(
    'subscribers',
    [
      [
        'Name',
        'text name',
        s =>
          s.group && !isNamed(s)
            ? [groupLink(s), h('small', isKafkaGroup(s.name) ? 'Kafka consumer group' : 'consumer group')]
            : [nameElement(s.name), h('small', isNamed(s) ? 'named subscription' : addressElement(s.peer))],
        'name',
      ],
      [
        'Stream',
        'text name',
        s => [
          link('stream', {stream: streamName(s)}, nameElement(streamName(s))),
          h('small', s.group ? 'all shards' : `shard ${s.shard}`),
        ],
      ],
      ['Broker', 'left wide', s => [s.group ? emptyCell() : nameElement(s.broker, 'clip'), h('small', s.state)]],
      ['In/s', 'medium', s => formatNumber(s.arrival_rate), 'in'],
      ['Out/s', 'medium', s => formatNumber(s.read_rate), 'out'],
      ['Record lag', 'medium wrap', s => formatNumber(s.lag_records), 'stored'],
      [
        'Time lag',
        'wrap',
        s => [
          durationCell(s.lag_seconds, severityFor(s, lagCodes)),
          s.catching_up && h('small', 'catching up'),
        ],
        'lag',
      ],
      [
        'Time to loss',
        'medium',
        s =>
          s.losing_records
            ? withUnit('now', severityFor(s, ['retention-overrun']))
            : durationCell(s.time_to_loss_seconds, severityFor(s, ['retention-overrun'])),
      ],
      [
        'Dead letters',
        'wide',
        s =>
          s.group && !isNamed(s) && !isKafkaGroup(s.name)
            ? withUnit(formatNumber(s.dead_letters ?? 0), severityFor(s, ['group-stuck', 'key-blocked']))
            : emptyCell(),
      ],
    ],
    status.subscribers,
    s => [streamName(s), !s.group && s.shard, s.name, s.peer],
    page,
  )
}

export function brokerTable(status) {
  const severityFor = (b, ...codes) => severityOf(status, codes, {broker: b.name})
  const reported = cell => b => (b.version ? cell(b) : emptyCell())
  const up = b =>
    b.unreachable_seconds > 0
      ? `down ${formatDuration(b.unreachable_seconds)}`
      : b.version
        ? formatDuration(b.uptime_seconds)
        : '–'
  return table(
    'brokers',
    [
      [
        'Name',
        'text name',
        b => [link('brokers', {}, nameElement(b.name)), b.state !== 'active' && h('small', b.state)],
      ],
      ['Zone', 'left wide', b => (b.zone ? nameElement(b.zone, 'clip') : emptyCell())],
      [
        'Load by core',
        'left wide',
        reported(
          ({core_loads: cores, ...b}) =>
            cores &&
            bars(
              cores,
              1,
              core =>
                (cores[core] === Math.max(...cores) && severityFor(b, 'core-hot')) ||
                severityFor(b, 'cpu-starved', 'core-stalled'),
            ),
        ),
      ],
      ['Leads', 'medium', b => withUnit(formatCount(b.led_lanes, 'lane'), severityFor(b, 'leader-flapping'))],
      [
        'Memory',
        'medium',
        reported(b =>
          withUnit(
            `${formatBytes(b.memory.bytes)} of ${formatBytes(b.memory.budget_bytes)}`,
            severityFor(b, 'memory-full'),
          ),
        ),
      ],
      [
        'Disk',
        'medium',
        reported(({disk, ...b}) => [
          withUnit(
            `${formatBytes(disk.bytes - disk.free_bytes)} of ${formatBytes(disk.bytes)}`,
            severityFor(b, ...diskSpaceCodes, 'disk-corrupt'),
          ),
          gauge(1 - disk.free_bytes / disk.bytes),
        ]),
      ],
      ['Reclaimable', 'wide', reported(b => withUnit(formatBytes(b.disk.reclaimable_bytes)))],
      ['Sync p99', '', b => durationCell(b.disk.sync_p99_seconds, severityFor(b, 'disk-slow'))],
      ['Clock skew', 'medium', b => durationCell(b.clock_skew_seconds, severityFor(b, 'clock-skew'))],
      ['Uptime', '', b => withUnit(up(b), severityFor(b, 'node-down', 'disk-lost'))],
    ],
    status.brokers,
    b => b.name,
  )
}
