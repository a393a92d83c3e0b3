// The page that lists and closes the connections of clients. An operator sees those of all tenants.

import {fetchJSON, queryString, request} from './api.js'
import {tenantPath} from './keys.js'
import {emptyCell} from './metrics.js'
import {matching, searchBox} from './pages.js'
import {
  addressElement,
  confirmAction,
  emptyMessage,
  formatBytes,
  formatDuration,
  formatNumber,
  h,
  heading,
  nameElement,
  pager,
  permissionRequired,
  refreshMillisFor,
  table,
  visibleRows,
} from './ui.js'

const pathOf = (page, ofAllTenants) => `${ofAllTenants ? '/v1' : tenantPath(page)}/connections`
const mayList = page => page.may.list_connections || page.may.list_all_connections

// fetchConnections also computes each connection's rates since the previous call.
async function fetchConnections(page) {
  const list = {items: [], millis: performance.now()}
  for (let cursor = ''; cursor !== undefined; ) {
    const response = await fetchJSON(pathOf(page, page.may.list_all_connections) + queryString({cursor}))
    list.items.push(...response.items)
    list.missing ??= response.missing
    cursor = response.next_cursor
  }
  const before = new Map(page.list?.items.map(c => [c.id, c]))
  for (const c of list.items) {
    const old = before.get(c.id),
      seconds = old ? (list.millis - page.list.millis) / 1000 : c.age_seconds + 1
    c.in = (c.received_bytes - (old?.received_bytes ?? 0)) / seconds
    c.out = (c.sent_bytes - (old?.sent_bytes ?? 0)) / seconds
  }
  list.items.sort((a, b) => b.in + b.out - a.in - a.out)
  return list
}

async function close(page, {id, address, principal}) {
  const agreed = await confirmAction({
    title: `Close the connection of ${principal || 'the client'} from ${address}?`,
    consequences: ['Its requests in flight have an unknown outcome. The client may connect again.'],
    verb: 'Close',
  })
  if (!agreed) return
  page.runAction('closedOne', async () => {
    await request(`${pathOf(page, page.may.close_any_connection)}/${id}`, {method: 'DELETE'})
    return `Closed the connection from ${address}.`
  })
}

function connectionList(page) {
  const textsOf = c => [c.id, c.principal, c.tenant_id, c.address, c.client_name, c.protocol, c.broker]
  const found = matching(page, page.list.items, textsOf)
  const traffic = (rate, total) => [`${formatBytes(rate)}/s`, h('small', formatBytes(total))]
  const mayClose = c => page.may.close_any_connection || (page.may.close_connection && c.tenant_id === page.user.tenant)
  const columns = [
    ['Identity', 'text', c => [nameElement(c.principal || 'anonymous'), h('small', addressElement(c.address))]],
    ['Tenant', 'text wide', c => (c.tenant_id ? nameElement(c.tenant_id) : emptyCell())],
    ['Client', 'text medium name', c => [nameElement(c.client_name || '–', 'clip'), h('small', c.protocol)]],
    ['Broker', 'left wide', c => nameElement(c.broker, 'clip')],
    ['Age', 'medium', c => formatDuration(c.age_seconds)],
    ['In', '', c => traffic(c.in, c.received_bytes)],
    ['Out', 'medium', c => traffic(c.out, c.sent_bytes)],
    ['', '', c => mayClose(c) && h('button.close', {onclick: () => close(page, c)}, 'Close')],
  ]
  return [
    page.list.missing?.map(broker => h('p.soon', `The list lacks broker ${broker}.`)),
    found.length
      ? table('connections', columns, visibleRows(page, found), c => [c.id, c.tenant_id, c.principal])
      : emptyMessage('No connection matches the search.'),
    pager(page, found.length),
  ]
}

export const connections = {
  load: page =>
    mayList(page) && page.poll('list', () => fetchConnections(page), () => refreshMillisFor(page.list?.items.length)),
  view: page => [
    heading('h1', 'Connections', page.list && formatNumber(page.list.items.length)),
    mayList(page) ? searchBox(page) : permissionRequired('Listing connections', 'rbac.view'),
    h('p', {role: 'status'}, page.closedOne),
    page.list && connectionList(page),
  ],
}
