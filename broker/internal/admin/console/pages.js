// The pages that display a status. app.js describes the interface of a page kind.

import {fetchJSON, queryString} from './api.js'
import {brokerTable, plots, streamTable, subscriberTable} from './metrics.js'
import {problemGroups, problemList, problemSummary} from './problems.js'
import {
  definitionList,
  emptyMessage,
  field,
  form,
  formatBytes,
  formatCount,
  formatDuration,
  formatNumber,
  formatPercent,
  h,
  heading,
  href,
  isoTime,
  link,
  nameElement,
  pager,
  paramLink,
  parseTimeField,
  rowOffset,
  rowsPerPage,
  streamName,
  table,
  timeField,
  visibleRows,
} from './ui.js'

const day = 86400
const spans = {'15m': 900, '1h': 3600, '6h': 6 * 3600, '24h': day, '30d': 30 * day}

// loadHistory polls the history of the given number of seconds before the current status. If series are
// named, it also loads them for the same period yesterday. It uses the broker's time, because the browser's
// clock may be wrong.
function loadHistory(page, seconds, series) {
  const points = 91
  const before = ago => () => {
    const to = Math.max(0, Date.parse(page.status.time) - ago * 1000)
    return fetchJSON(
      '/v1/history' +
        queryString({from: isoTime(Math.max(0, to - seconds * 1000)), to: isoTime(to), points, series}),
    )
  }
  const everyMillis = !page.status.historical && Math.min(seconds / (points - 1), 60) * 1000
  page.poll('span', before(0), everyMillis)
  if (series) page.poll('yesterday', before(day), everyMillis)
}

// searchBox filters a list as the user types, without adding a browser history entry for each letter.
export function searchBox(page) {
  const oninput = ({target}) =>
    location.replace(href(page.name, {...page.params, find: target.value, skip: ''}))
  return form(
    () => document.querySelector('td a')?.focus(),
    field('', {
      name: 'find',
      value: page.params.find,
      placeholder: 'Search',
      'aria-label': 'Search',
      oninput,
    }),
  )
}

// matching returns the rows whose texts contain the text of the searchBox.
export const matching = (page, rows, textsOf) =>
  rows.filter(row => textsOf(row).join(' ').toLowerCase().includes((page.params.find ?? '').toLowerCase()))

export const listParams = page => ({
  find: page.params.find,
  sort: page.params.sort,
  offset: rowOffset(page),
  limit: rowsPerPage,
})

export const overview = {
  select: () => ({limit: 10}),
  load: page => loadHistory(page, spans['15m'], 'in,out,ack_p99,lag'),
  view(page) {
    const {status} = page,
      {stream_count: total, brokers} = status
    const unknown = status.historical && !status.problems.length && !Object.keys(status.metrics).length
    const top = [
      h('h1', unknown ? 'No data for this time' : problemSummary(status.problems)),
      problemGroups(page),
      plots(page),
    ]
    if (status.historical) {
      return [
        top,
        h(
          'p.row.soft',
          'The history has only cluster-wide metrics.',
          link('history', page.params, 'All metrics'),
        ),
      ]
    }
    return [
      top,
      heading('h2', 'Streams', formatNumber(total)),
      streamTable(status, 'stream'),
      total > status.streams.length &&
        h('p.row.soft', 'Showing the busiest streams.', link('streams', {}, `All ${formatNumber(total)}`)),
      brokers.length > 0 && [heading('h2', 'Brokers', brokers.length), brokerTable(status)],
    ]
  },
}

export const streams = {
  sort: 'in',
  select: listParams,
  view: page => [
    heading('h1', 'Streams', formatNumber(page.status.stream_count)),
    h(
      'div.row',
      searchBox(page),
      page.user.creatable_namespaces && h('a.button.end', {id: 'create', href: href('new-stream')}, 'Create a stream'),
    ),
    streamTable(page.status, 'stream', page),
    pager(page, page.status.stream_count),
  ],
}

export const subscribers = {
  sort: 'lag',
  select: listParams,
  view: page => [
    heading('h1', 'Subscribers', formatNumber(page.status.subscriber_count)),
    searchBox(page),
    subscriberTable(page.status, page),
    pager(page, page.status.subscriber_count),
  ],
}

const brokerDetails = ({disk, cpu, udp, certificate, bucket, ...b}) =>
  definitionList([
    ['version', `${b.version}, process ${b.pid}`],
    ['cores', b.core_loads?.map(formatPercent).join(', ')],
    ['CPU', `${formatPercent(cpu.stolen)} stolen, ${formatPercent(cpu.throttled)} throttled`],
    ['memory', `${formatBytes(b.memory.bytes)} of ${formatBytes(b.memory.budget_bytes)}`],
    [
      'disk',
      [
        `${formatBytes(disk.free_bytes)} free in ${disk.path}`,
        disk.full_in_seconds && `, full in ${formatDuration(disk.full_in_seconds)}`,
      ],
    ],
    ['live data', formatBytes(disk.live_bytes)],
    ['reclaimable', `${formatBytes(disk.reclaimable_bytes)}, deleted and waiting for defragmentation`],
    ['reserved', `${formatBytes(disk.reserved_bytes)}, for new writes and defragmentation`],
    ['baseline sync', disk.baseline_sync_seconds > 0 && formatDuration(disk.baseline_sync_seconds)],
    [
      'largest streams',
      disk.largest?.map(usage => `${streamName(usage)} ${formatBytes(usage.bytes)}`).join(', '),
    ],
    ['object store', bucket && `${bucket.location ?? 'none'}, ${bucket.state}`],
    ['backup', bucket?.backup_age_seconds && `${formatDuration(bucket.backup_age_seconds)} behind`],
    ['awaiting upload', bucket?.pending_bytes && formatBytes(bucket.pending_bytes)],
    ['UDP', `${formatPercent(udp.dropped)} dropped, buffers of ${formatBytes(udp.buffer_bytes)}`],
    ['certificate', certificate.expires && `${certificate.file}, until ${certificate.expires.slice(0, 10)}`],
    ...(b.limits ?? []).map(limit => [
      limit.resource,
      `${formatNumber(limit.used)} of ${formatNumber(limit.max)}`,
    ]),
  ])

const operatorRequired = subject =>
  emptyMessage(
    `Viewing ${subject} requires the operator role: `,
    h('code', 'felix access grant NAME operator'),
  )

export const brokers = {
  view(page) {
    const {status} = page
    if (!status.brokers.length) return [h('h1', 'Brokers'), operatorRequired('brokers')]
    return [
      heading('h1', 'Brokers', status.brokers.length),
      status.cluster && h('p.soft', 'Cluster ID: ', nameElement(status.cluster, '')),
      brokerTable(status),
      status.brokers.map(b =>
        h(
          'section',
          {'data-key': b.name},
          heading('h2', b.name, b.name === status.self && 'serves this page'),
          problemGroups(
            page,
            status.problems.filter(p => p.broker === b.name),
          ),
          b.version ? brokerDetails(b) : emptyMessage('This broker has not reported any metrics.'),
        ),
      ),
    ]
  },
}

const spanOf = page => Object.keys(spans).find(span => span === page.params.span) ?? '1h'

export const history = {
  load: page => loadHistory(page, spans[spanOf(page)]),
  view(page) {
    const problems = page.span?.problems
    return [
      h('h1', 'History'),
      form(
        ({at}) => page.navigate({span: page.params.span, at: parseTimeField(at)}),
        timeField('Up to, UTC', 'at', page.params.at),
        h('button', 'Show'),
        h(
          'nav.end',
          Object.entries(spans).map(([span, seconds]) =>
            paramLink(page, {span, skip: ''}, formatDuration(seconds), span === spanOf(page)),
          ),
        ),
      ),
      problems && [
        heading('h2', 'Problems', formatNumber(problems.length)),
        problemList(visibleRows(page, problems), page.status.time) ||
          emptyMessage('No problems in this period.'),
        pager(page, problems.length),
      ],
      plots(page),
    ]
  },
}

const changeList = (list, subject) => [
  h('p', `${formatCount(list?.length ?? 0, 'setting')} ${subject}.`),
  definitionList((list ?? []).map(change => [change.key, `${change.from} → ${change.to}`])),
]

export const settings = {
  load: page => page.may.settings && page.poll('settings', () => fetchJSON('/v1/settings')),
  view(page) {
    if (!page.may.settings) return [h('h1', 'Settings'), operatorRequired('settings')]
    const find = (page.params.find ?? '').toLowerCase(),
      weight = s => 2 * !!s.pending + (s.origin !== 'default')
    const found = page.settings?.items.filter(s => `${s.key} ${s.help}`.toLowerCase().includes(find))
    const reload = () =>
      page.runAction('reloaded', () =>
        fetchJSON('/v1/reload', {method: 'POST'}).finally(() => this.load(page)),
      )
    return [
      heading('h1', 'Settings', ['of ', nameElement(page.status.self, '')]),
      problemGroups(
        page,
        page.status.problems.filter(p => p.code === 'config-not-applied'),
      ),
      h(
        'div.row',
        searchBox(page),
        page.may.reload && h('button.end', {id: 'reload', onclick: reload}, 'Reload the configuration'),
      ),
      page.reloaded && [
        changeList(page.reloaded.changed, 'changed'),
        changeList(page.reloaded.pending_restart, 'waiting for a restart'),
        page.reloaded.notes?.map(note => h('p', note)),
      ],
      found &&
        table(
          'settings',
          [
            ['Name', 'text half', s => [s.key, h('small', s.help)]],
            [
              'Value',
              'text name',
              s => [
                h('code', s.value || '–'),
                s.pending && h('small', `after a restart: ${s.pending}`),
                s.default && s.value !== s.default && h('small', `default: ${s.default}`),
              ],
            ],
            ['Source', 'text medium', s => h(s.origin === 'default' ? 'span.unit' : 'span', s.origin)],
            ['Applied by', 'medium', s => h('span.unit', s.reloadable ? 'reload' : 'restart')],
          ],
          found.sort((a, b) => weight(b) - weight(a)),
          s => s.key,
        ),
    ]
  },
}
