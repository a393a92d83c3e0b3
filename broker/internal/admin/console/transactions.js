// The page that lists and aborts the unfinished transactions of a namespace.

import {request} from './api.js'
import {fetchAll} from './keys.js'
import {namespacePath} from './messages.js'
import {
  confirmAction,
  emptyMessage,
  field,
  form,
  formatDuration,
  formatNumber,
  h,
  heading,
  nameElement,
  pager,
  refreshMillisFor,
  table,
  visibleRows,
} from './ui.js'

const namespaceOf = ({params, user}) => ({
  tenant_id: params.tenant || user.tenant,
  namespace: params.namespace || 'default',
})
const pathOf = page => `${namespacePath(namespaceOf(page))}/transactions`

// The number keeps the request from aborting a later transaction of the same ID.
async function abort(page, {id, native, number}) {
  const consequences = ['Its records are discarded, and its producer is fenced. This cannot be undone.']
  if (!(await confirmAction({title: `Abort the transaction of ${id}?`, consequences, verb: 'Abort'}))) return
  page.runAction('aborted', async () => {
    await request(`${pathOf(page)}/${encodeURIComponent(id)}/abort`, {body: {native, number}})
    return `Aborted the transaction of ${id}.`
  })
}

const transactionTable = page =>
  table(
    'transactions',
    [
      ['Transactional ID', 'text owner', t => [nameElement(t.id), h('small', t.native ? 'Go client' : 'Kafka client')]],
      ['Principal', 'text medium', t => nameElement(t.principal || '–')],
      ['State', 'left medium', t => t.state],
      ['Participants', 'medium', t => formatNumber(t.participant_count)],
      ['Age', '', t => formatDuration(t.age_ms / 1000)],
      ['Timeout', 'medium', t => formatDuration(t.timeout_ms / 1000)],
      ['', '', t => t.state === 'Ongoing' && h('button.abort', {onclick: () => abort(page, t)}, 'Abort')],
    ],
    visibleRows(page, page.list.toSorted((a, b) => b.age_ms - a.age_ms)),
    t => [t.native, t.id],
  )

export const transactions = {
  load: page => page.poll('list', () => fetchAll(pathOf(page)), () => refreshMillisFor(page.list?.length)),
  view: page => [
    heading('h1', 'Transactions', page.list && formatNumber(page.list.length)),
    form(
      values => page.navigate(values),
      field('Tenant', {name: 'tenant', value: namespaceOf(page).tenant_id}),
      field('Namespace', {name: 'namespace', value: namespaceOf(page).namespace}),
      h('button', 'Show'),
    ),
    h('p', {role: 'status'}, page.aborted),
    page.list && [
      page.list.length ? transactionTable(page) : emptyMessage('No transaction that you may see is unfinished.'),
      pager(page, page.list.length),
    ],
  ],
}
