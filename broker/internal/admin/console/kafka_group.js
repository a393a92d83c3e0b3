// The page of a Kafka consumer group. It covers all topics of the group, so the stream in its URL only selects the
// namespace.

import {fetchJSON, queryString} from './api.js'
import {groupPath, namespacePath} from './messages.js'
import {emptyCell, oldestAge} from './metrics.js'
import {problemGroups} from './problems.js'
import {loadTrend, maxTrendStreams, trendCharts} from './trend.js'
import {
  addressElement,
  definitionList,
  emptyMessage,
  formatCount,
  formatNumber,
  h,
  heading,
  href,
  link,
  nameElement,
  pager,
  parseName,
  refreshMillisFor,
  rowOffset,
  rowsPerPage,
  streamName,
  table,
  visibleRows,
} from './ui.js'

// fetchOneTopic describes the group on the stream in the URL only, without owners. This route also works
// for a group with a very long ID.
async function fetchOneTopic(page, reason) {
  const {kafka_state: state, members = 0, lag, lost, shards = []} = await fetchJSON(groupPath(page))
  const topic = parseName(page.params.stream).stream
  const partitions = visibleRows(page, shards).map(s => ({
    ...s,
    topic,
    partition: s.shard,
    committed_offset: s.position,
    end_offset: s.tail,
  }))
  return {state, members, lag, topics: [{topic, lag, lost}], partition_count: shards.length, partitions, reason}
}

export function loadKafkaGroup(page) {
  const path =
    `${namespacePath(parseName(page.params.stream))}/kafka-groups/${encodeURIComponent(page.params.group)}` +
    queryString({sort: page.params.sort, offset: rowOffset(page), limit: rowsPerPage})
  const get = () =>
    fetchJSON(path).catch(error =>
      error.status === 400 || error.status === 409 ? fetchOneTopic(page, error.message) : Promise.reject(error),
    )
  let topics
  const rememberTopics = state => {
    const isFirst = !topics
    topics = chartedTopics(state).map(t => t.topic)
    if (isFirst) loadTrend(page, () => topics, page.params.group)
    return state
  }
  page.poll('state', () => get().then(rememberTopics), () => refreshMillisFor(page.state?.partition_count))
}

const chartedTopics = state => state.topics.toSorted((a, b) => b.lag - a.lag).slice(0, maxTrendStreams)

const charts = [
  {name: 'lag_records', title: 'Record lag', field: 'lag_records'},
  {name: 'lag', title: 'Time lag', unit: 'seconds', field: 'lag_seconds'},
]

const lagCharts = (page, problems) => [
  trendCharts(page, charts, {lag_records: chartedTopics(page.state).reduce((sum, t) => sum + t.lag, 0)}, problems),
  page.state.topics.length > maxTrendStreams &&
    h('p.row.soft', `The charts cover the ${maxTrendStreams} topics with the most lag.`),
]

const streamOf = (page, topic) => streamName({...parseName(page.params.stream), stream: topic})

const topicTable = page =>
  table(
    'topics',
    [
      ['Topic', 'text half', t => link('stream', {stream: streamOf(page, t.topic)}, nameElement(t.topic))],
      ['Record lag', 'wrap', t => formatNumber(t.lag)],
      ['Lost', 'medium', t => formatNumber(t.lost)],
      [
        '',
        '',
        t =>
          t.may_reset &&
          h(
            'a.button.reset',
            {
              href: href('reset', {stream: streamOf(page, t.topic), group: page.params.group}),
              'aria-label': `Reset offsets of ${t.topic}`,
            },
            'Reset offsets',
          ),
      ],
    ],
    visibleRows(page, page.state.topics, 'topics'),
    t => t.topic,
  )

const ownerCell = ({owner}) =>
  owner ? [nameElement(owner.client_id || '–'), h('small', nameElement(owner.member_id))] : emptyCell()

const partitionTable = page =>
  table(
    'partitions',
    [
      ['Topic', 'text name', p => nameElement(p.topic), 'name'],
      ['Partition', 'offset', p => p.partition],
      ['Committed offset', 'medium offset', p => p.committed_offset ?? emptyCell()],
      ['End offset', 'wide', p => p.end_offset],
      ['Record lag', 'wrap', p => (p.committed_offset === undefined ? emptyCell() : formatNumber(p.lag)), 'lag'],
      ['Oldest uncommitted', 'wide wrap', oldestAge(page.status)],
      ['Client ID and member', 'text wrap owner', ownerCell],
      ['Host', 'text medium', p => (p.owner ? addressElement(p.owner.host) : emptyCell())],
    ],
    page.state.partitions,
    p => [p.topic, p.partition],
    page,
  )

export function kafkaGroupView(page) {
  const {state, params} = page,
    {tenant_id, namespace} = parseName(params.stream)
  const concernsGroup = p => p.tenant_id === tenant_id && p.namespace === namespace && p.subscriber === params.group
  return [
    heading('h1', h('bdi', params.group), 'Kafka consumer group'),
    problemGroups(page, page.status.problems.filter(concernsGroup)),
    state && [
      definitionList([
        ['State', state.state],
        ['Protocol', state.protocol],
        ['Members', formatNumber(state.members)],
        ['Record lag', formatCount(state.lag, 'record')],
      ]),
      state.reason && h('p.soft', `This page shows only one topic, and no owners: ${state.reason}.`),
      lagCharts(page, page.status.problems.filter(concernsGroup)),
      heading('h2', 'Topics', formatNumber(state.topics.length)),
      topicTable(page),
      pager(page, state.topics.length, 'topics'),
      heading('h2', 'Partitions', formatNumber(state.partition_count)),
      state.partition_count ? partitionTable(page) : emptyMessage('The group has no offsets and no assignments.'),
      pager(page, state.partition_count),
    ],
  ]
}
