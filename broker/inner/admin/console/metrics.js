// The plots and tables of a status.

import {heaviest, tone} from './problems.js'
import {
  amount, clock, count, duration, empty, h, href, iso, link, name, number, percent, size, streamName, table,
} from './ui.js'

const lagging = ['subscriber-lag', 'retention-overrun', 'group-stuck']
const diskSpace = ['disk-full', 'disk-filling']

// shownBy names the problems whose colour a series takes.
const shownBy = {
  lag: ['subscriber-lag'], ack_p99: ['disk-slow'], sync_p99: ['disk-slow'], disk_free: diskSpace,
  dead_letters: ['group-stuck'], waiting: ['memory-full'], busiest_core: ['core-hot'], starved: ['cpu-starved'],
  udp_drops: ['udp-drops'], brokers: ['node-down'], leaderless: ['no-quorum'],
}

const formats = {
  '/s': n => `${number(n)} /s`, 'bytes/s': n => `${size(n)}/s`, bytes: size, seconds: duration, share: percent,
}

// curve draws values in a box of 100 by 100, with gaps where the broker did not run.
const curve = (values, top) => values.map((value, i) => {
  const point = `${(100 * i / (values.length - 1 || 1)).toFixed(1)} ${(99 - 86 * value / top).toFixed(1)}`
  if (value === null) return ''
  return (values[i - 1] ?? null) === null ? `M${point}h0` : `L${point}`
}).join('')

// plot shows a series beside what is usual, and over the same time of yesterday. A click goes back to that moment.
function plot({status, span, yesterday}, {name, title, unit, values}) {
  const write = value => value === undefined ? '–' : (formats[unit] ?? number)(value)
  const before = yesterday?.series.find(line => line.name === name)?.values ?? []
  const top = Math.max(...values, ...before), severity = tone(status, shownBy[name] ?? []), usual = status.baseline?.[name]
  const timeAt = share => Date.parse(span.from) + Math.round(share * (values.length - 1)) * span.step_seconds * 1000
  const tick = share =>
    h('time', span.step_seconds > 3600 ? iso(timeAt(share)).slice(5, 10) : clock(timeAt(share)).slice(0, 5))
  const onclick = event => {
    const box = event.currentTarget.getBoundingClientRect()
    location.hash = href('overview', {at: iso(timeAt((event.clientX - box.left) / box.width))})
  }
  return h('figure', {'data-key': name},
    h('figcaption.soft', title), h('b', amount(write(status.metrics[name]), severity)),
    h('svg', {viewBox: '0 0 100 100', preserveAspectRatio: 'none', role: 'img', onclick},
      h('title', `From 0 to ${write(top)}${yesterday ? '; yesterday in grey' : ''}. Click to go back in time.`),
      h('path.yesterday', {d: curve(before, top || 1)}), h('path', {class: severity, d: curve(values, top || 1)})),
    h('div.axis', tick(0), usual >= 0 && h('span', `usually ${write(usual)}`), tick(1)))
}

export const plots = page =>
  page.span?.series.length > 0 && h('section.plots', page.span.series.map(s => plot(page, s)))

const maxBars = 32

// bars shows values from 0 to top. Of more than maxBars, each bar is the highest of its neighbours.
function bars(values, top, toneOf) {
  const stride = Math.ceil(values.length / maxBars), shapes = []
  for (let i = 0; i < values.length; i += stride) {
    const most = Math.max(...values.slice(i, i + stride)), height = Math.max(1, Math.round(18 * most / (top || 1)))
    const severity = toneOf(values.indexOf(most, i))
    shapes.push(h('rect', {class: severity, x: 7 * i / stride, y: 18 - height, width: 5, height}))
  }
  return h('svg', {width: 7 * shapes.length, height: 18, 'aria-hidden': true}, shapes)
}

const gauge = share => h('svg.gauge.wide', {width: 72, height: 5}, h('rect', {width: 72 * share || 0, height: 5}))
const none = () => h('span.unit', '–')
const measured = (seconds, severity) => seconds ? amount(duration(seconds), severity) : none()
const scope = ({tenant_id, namespace, stream}) => ({tenant_id, namespace, stream})

export function kept(s) {
  if (!s.durable) return 'in memory'
  if (s.retention_seconds) return amount(duration(s.retention_seconds))
  return s.retention_bytes ? amount(size(s.retention_bytes * s.shards.length)) : 'all'
}

function shardBars(status, s) {
  const rates = s.shards.map(shard => shard.in), hot = tone(status, ['shard-hot'], scope(s))
  const top = Math.max(...rates, 1.6 * s.in / rates.length) // even shards stay low, so that an uneven one stands out
  return bars(rates, top, shard => hot && tone(status, ['shard-hot'], {...scope(s), shard}))
}

// streamTable links each stream to the page of the name target. With a page it can be sorted.
export function streamTable(status, target, page) {
  if (!status.stream_count) {
    return page?.params.find ? empty('No stream has that in its name.')
      : empty('There is no stream that you may see. This makes one: ', h('code', 'felix stream create orders'))
  }
  return table('streams', [
    ['Name', 'text name', s => link(target, {stream: streamName(s)}, name(streamName(s))), 'name'],
    ['Records by shard', 'left wide', s => shardBars(status, s)],
    ['In/s', '', s => number(s.in), 'in'],
    ['Out/s', 'medium', s => number(s.out), 'out'],
    ['Ack p99', 'medium', s => measured(s.ack_p99_seconds), 'ack'],
    ['Behind', '', s => {
      const severity = tone(status, lagging, scope(s))
      return [severity && s.slowest_subscriber && [name(s.slowest_subscriber, 'clip medium'), ' '], measured(s.lag_seconds, severity)]
    }, 'lag'],
    ['Stored', 'medium', s => amount(stored(status, s)), 'stored'],
    ['Kept', 'medium', kept],
  ], status.streams, streamName, page)
}

// Nobody tells the size of a shard without a leader.
export const stored = (status, s) =>
  status.metrics?.leaderless && (s.shards ?? [s]).some(shard => !shard.broker) ? '?' : size(s.stored_bytes)

export const shardTable = (status, stream) => table('shards', [
  ['Shard', 'left', (_, shard) => link('messages', {stream: streamName(stream), shard}, shard)],
  ['Led by', 'left medium', s => s.broker ? [name(s.broker, 'clip'), h('span.unit', ` core ${s.core}`)] : none()],
  ['Heaviest keys', 'text medium', s => s.keys ? heaviest(s.keys) : none()],
  ['In/s', '', (s, shard) => amount(number(s.in), tone(status, ['shard-hot'], {...scope(stream), shard}))],
  ['Out/s', 'medium', s => number(s.out)],
  ['Ack p99', 'medium', s => measured(s.ack_p99_seconds)],
  ['Behind', '', (s, shard) => measured(s.lag_seconds, tone(status, lagging, {...scope(stream), shard}))],
  ['Stored', 'medium', s => amount(stored(status, s))],
], stream.shards, (_, shard) => shard)

export function subscriberTable(status, page) {
  if (!status.subscriber_count) {
    return page?.params.find ? empty('No subscriber has that in its name or in that of its stream.')
      : empty('There is no subscriber that you may see. This starts one: ', h('code', 'felix sub STREAM'))
  }
  const toneOf = (s, codes) => tone(status, codes, {...scope(s), shard: s.shard, subscriber: s.name})
  return table('subscribers', [
    ['Name', 'text name', s => [name(s.name), h('small', s.group ? 'consumer group' : s.peer)], 'name'],
    ['Stream', 'text name', s => [
      link('stream', {stream: streamName(s)}, name(streamName(s))), h('small', `shard ${s.shard}`),
    ]],
    ['Broker', 'left wide', s => [name(s.broker, 'clip'), h('small', s.state)]],
    ['Arrive/s', 'medium', s => number(s.arrival_rate), 'in'],
    ['Reads/s', 'medium', s => number(s.read_rate), 'out'],
    ['Unread', 'medium', s => number(s.lag_records), 'stored'],
    ['Behind', '', s =>
      [measured(s.lag_seconds, toneOf(s, lagging)), s.catching_up && h('small', 'catching up')], 'lag'],
    ['Loses in', 'medium', s => s.losing_records ? amount('now', toneOf(s, ['retention-overrun']))
      : measured(s.time_to_loss_seconds, toneOf(s, ['retention-overrun']))],
    ['Dead letters', 'wide', s => s.group ? amount(number(s.dead_letters ?? 0), toneOf(s, ['group-stuck'])) : none()],
  ], status.subscribers, s => [streamName(s), s.shard, s.name, s.peer], page)
}

export function brokerTable(status) {
  const toneOf = (b, ...codes) => tone(status, codes, {broker: b.name})
  const reported = cell => b => b.version ? cell(b) : none()
  const up = b => b.unreachable_seconds > 0 ? `away ${duration(b.unreachable_seconds)}` : b.version ? duration(b.uptime_seconds) : '–'
  return table('brokers', [
    ['Name', 'text name', b => [link('brokers', {}, name(b.name)), b.state !== 'active' && h('small', b.state)]],
    ['Zone', 'left wide', b => b.zone ? name(b.zone, 'clip') : none()],
    ['Load by core', 'left wide', reported(({core_loads: cores, ...b}) => cores && bars(cores, 1, core =>
      cores[core] === Math.max(...cores) && toneOf(b, 'core-hot') || toneOf(b, 'cpu-starved', 'core-stalled')))],
    ['Leads', 'medium', b => amount(count(b.led_lanes, 'lane'), toneOf(b, 'leader-flapping'))],
    ['Memory', 'medium', reported(b =>
      amount(`${size(b.memory.bytes)} of ${size(b.memory.budget_bytes)}`, toneOf(b, 'memory-full')))],
    ['Disk', 'medium', reported(({disk, ...b}) => [
      amount(`${size(disk.bytes - disk.free_bytes)} of ${size(disk.bytes)}`, toneOf(b, ...diskSpace, 'disk-corrupt')),
      gauge(1 - disk.free_bytes / disk.bytes),
    ])],
    ['Sync p99', '', b => measured(b.disk.sync_p99_seconds, toneOf(b, 'disk-slow'))],
    ['Clock', 'medium', b => measured(b.clock_skew_seconds, toneOf(b, 'clock-skew'))],
    ['Up', '', b => amount(up(b), toneOf(b, 'node-down', 'disk-lost'))],
  ], status.brokers, b => b.name)
}
