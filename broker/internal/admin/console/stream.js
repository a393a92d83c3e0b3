// The page of one stream, with its charts and the offsets of its shards.

import {parseJSON, request} from './api.js'
import {sendConfirmed} from './impact.js'
import {streamPath} from './messages.js'
import {
  compactionFacts,
  compressionLabel,
  retentionLabel,
  shardTable,
  storedSize,
  subscriberTable,
  tieringFacts,
} from './metrics.js'
import {problemGroups} from './problems.js'
import {loadTrend, trendCharts} from './trend.js'
import {
  definitionList,
  emptyMessage,
  formatBytes,
  formatCount,
  formatNumber,
  h,
  heading,
  href,
  link,
  pager,
  parseName,
  refreshMillisFor,
  rowOffset,
  rowsPerPage,
  streamName,
  visibleRows,
} from './ui.js'

// fetchStream returns the settings and contents of the page's stream, with its incarnation. A change names that
// incarnation, so that it cannot affect a later stream of the same name.
export async function fetchStream(page) {
  const response = await request(streamPath(page))
  return {...parseJSON(await response.text()), incarnation: response.headers.get('Felix-Incarnation')}
}

const charts = [
  {name: 'in', title: 'Published', unit: '/s', field: 'in'},
  {name: 'out', title: 'Delivered', unit: '/s', field: 'out'},
  {name: 'ack_p99', title: 'Ack latency, p99', unit: 'seconds', field: 'ack_p99_seconds'},
  {name: 'lag', title: 'Maximum time lag', unit: 'seconds', field: 'lag_seconds'},
]

function deleteStream(page) {
  const {stream: name, incarnation} = page.details
  const question = {
    title: `Delete the stream ${page.params.stream}?`,
    consequences: ['The stream and the positions of its consumer groups are deleted. This cannot be undone.'],
    verb: 'Delete',
    typed: name,
  }
  page.runAction('deleted', async () => {
    if (await sendConfirmed(streamPath(page), {method: 'DELETE', params: {incarnation}}, question))
      location.hash = href('streams')
  })
}

function actions(page) {
  const {stream} = page.params
  return h(
    'div.row',
    {id: 'actions'},
    h('p.row', link('messages', {stream}, 'Messages'), link('messages', {stream, live: 1}, 'Live tail')),
    h(
      'div.row.buttons',
      page.may.publish && h('a.button', {href: href('messages', {stream, publish: 1})}, 'Publish a record'),
      page.may.change && h('a.button', {id: 'change', href: href('edit-stream', {stream})}, 'Change settings'),
      page.may.delete && page.details && h('button', {id: 'delete', onclick: () => deleteStream(page)}, 'Delete'),
    ),
  )
}

// loadDetails returns null for a missing stream, which the page explains itself.
const loadDetails = page =>
  fetchStream(page).catch(error => (error.status === 404 ? null : Promise.reject(error)))

export const stream = {
  select: page => ({...parseName(page.params.stream), limit: rowsPerPage}),
  load(page) {
    loadTrend(page, () => [parseName(page.params.stream).stream])
    if (page.may.describe) page.poll('details', () => loadDetails(page), () => refreshMillisFor(page.details?.shards))
  },
  view(page) {
    const {status, details} = page,
      [s] = status.streams
    if (!s) {
      const isMissing = details === null || !page.may.describe
      return [
        h('h1', page.params.stream),
        emptyMessage(isMissing ? 'The stream does not exist, or you lack permission to view it.' : 'Waiting for metrics.'),
      ]
    }
    const stream = streamName(s),
      problems = status.problems.filter(p => streamName(p) === stream)
    const rows = visibleRows(page, s.shards, 'shards').map((row, i) => {
      const shard = rowOffset(page, 'shards') + i
      return {...row, shard, contents: details?.shard_contents?.[shard]}
    })
    return [
      h('h1', stream),
      problemGroups(page, problems),
      definitionList([
        ['Published', `${formatNumber(s.in)} records/s, ${formatBytes(s.in_bytes)}/s`],
        ['Delivered', `${formatNumber(s.out)} records/s`],
        ['Stored', [storedSize(status, s), details?.contents && `, ${formatCount(details.contents.records, 'record')}`]],
        ['Compression', compressionLabel(s)],
        ['Retention', retentionLabel(s)],
        ...compactionFacts(status, s),
        ...tieringFacts(s),
      ]),
      actions(page),
      trendCharts(page, charts, s, problems),
      heading('h2', 'Subscribers', formatNumber(status.subscriber_count)),
      subscriberTable(status),
      status.subscriber_count > rowsPerPage &&
        h('p.row.soft', link('subscribers', {find: stream}, 'All subscribers')),
      heading('h2', 'Shards', formatNumber(s.shards.length)),
      shardTable(status, s, rows),
      pager(page, s.shards.length, 'shards'),
    ]
  },
}
