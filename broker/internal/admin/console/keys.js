// The page that lists, creates and revokes the API keys of the user's tenant. A new secret exists only in the
// memory of this tab.

import {fetchJSON, queryString, request} from './api.js'
import {emptyCell} from './metrics.js'
import {searchBox} from './pages.js'
import {copyCommand} from './problems.js'
import {signInWithKey} from './signin.js'
import {
  choice,
  confirmAction,
  emptyMessage,
  field,
  form,
  formatNumber,
  h,
  heading,
  isoTime,
  nameElement,
  pager,
  permissionRequired,
  table,
  visibleRows,
} from './ui.js'

export const tenantPath = page => `/v1/tenants/${encodeURIComponent(page.user.tenant)}`

const lifetimes = [
  ['1', '1 day'],
  ['30', '30 days'],
  ['90', '90 days'],
  ['365', '1 year'],
  ['0', 'never'],
]
export const roles = ['none', 'viewer', 'publisher', 'subscriber', 'developer', 'admin', 'operator'].map(role => [role])

export async function fetchAll(path) {
  const all = []
  for (let cursor = ''; cursor !== undefined; ) {
    const {items, next_cursor} = await fetchJSON(path + queryString({limit: 10_000, cursor}))
    all.push(...items)
    cursor = next_cursor || undefined
  }
  return all
}

const loadKeys = page =>
  page.may.list_keys &&
  page.poll('keys', async () => {
    const [keys, bindings] = await Promise.all(
      ['keys', 'rbac/groupings'].map(list => fetchAll(`${tenantPath(page)}/${list}`)),
    )
    const byUser = Map.groupBy(bindings, binding => binding.user)
    return keys.map(key => ({...key, roles: byUser.get(key.principal)?.map(b => b.role.replace(/^role:/, ''))}))
  })

// firstKey is the key with which this tab has turned authentication on, until the user dismisses it. It outlives the
// page, which is replaced as soon as one of its requests is rejected.
let firstKey

/** @returns {void} */
export function forgetFirstKey() {
  firstKey = undefined
}

/**
 * firstKeyPanel shows the first key's secret. It belongs above every page, including the sign-in form.
 * @param {object} page
 * @returns {Element | undefined}
 */
export const firstKeyPanel = page => firstKey && secretPanel(page, firstKey, forgetFirstKey)

const createKey = (page, {name, days, role}) =>
  page.runAction('created', async () => {
    const key = await fetchJSON(`${tenantPath(page)}/keys`, {
      body: {name: name.trim(), expires_in_seconds: days * 86400},
    })
    if (!page.user.principal) {
      firstKey = key // the broker has granted its roles
      return signInWithKey(page, key.key)
    }
    page.secret = key // it must be shown even if the role is rejected
    try {
      if (role !== 'none')
        await request(`${tenantPath(page)}/rbac/groupings`, {body: {user: key.principal, role: `role:${role}`}})
    } catch (error) {
      throw new Error(`The key ${key.name} was created without a role: ${error.message}`)
    } finally {
      loadKeys(page)
    }
  }).then(() => document.querySelector('#secret .command')?.focus())

async function revokeKey(page, {name, revision}) {
  const agreed = await confirmAction({
    title: `Revoke the key ${name}?`,
    consequences: ['Its clients lose access immediately, and its permissions are deleted. This cannot be undone.'],
    verb: 'Revoke',
    typed: name,
  })
  if (!agreed) return
  page.runAction('revoked', async () => {
    const path = `${tenantPath(page)}/keys/${encodeURIComponent(name)}` + queryString({revision})
    await request(path, {method: 'DELETE'}).finally(() => loadKeys(page))
    if (page.secret?.name === name) page.secret = undefined
    return `Revoked the key ${name}.`
  })
}

// The form is hidden while a secret is shown, so that another key cannot replace a secret that was not copied.
const secretPanel = (page, {name, key}, forget) =>
  h(
    'section',
    {id: 'secret', 'data-key': 'secret'},
    h('p', h('b', `This is the secret of ${name}.`), ' Copy it now. It cannot be shown again.'),
    h('button.command', {title: 'Copy', onclick: copyCommand}, h('code', key)),
    h('p', h('button', {id: 'dismiss', onclick: () => page.update('secret', forget?.())}, 'I have stored it')),
  )

const createForm = page =>
  h(
    'section',
    {id: 'new-key', 'data-key': 'new-key'},
    form(
      values => createKey(page, values),
      field('Name of a new key', {name: 'name', required: true}),
      page.user.principal && choice('Role', 'role', roles, 'none'),
      choice('Expires after', 'days', lifetimes, '90'),
      h('button', 'Create the key'),
    ),
    !page.user.principal &&
      h(
        'p.soft',
        'The first key turns authentication on for all clients. It gets the roles admin and operator, and signs you in.',
      ),
  )

function expiryCell(page, {expires_at: time}) {
  if (!time) return 'never'
  const text = isoTime(time).slice(0, 16).replace('T', ' ')
  return Date.parse(time) > Date.parse(page.status.time) ? text : [text, h('small', 'expired')]
}

function keyList(page) {
  const find = (page.params.find ?? '').toLowerCase(),
    found = page.keys.filter(key => key.name.toLowerCase().includes(find))
  const revokeButton = key =>
    page.may.revoke_key &&
    key.principal !== page.user.principal &&
    h('button.revoke', {'aria-label': `Revoke ${key.name}`, onclick: () => revokeKey(page, key)}, 'Revoke')
  return [
    heading('h2', 'Keys', formatNumber(found.length)),
    !page.secret && searchBox(page), // a search navigates, which would discard the secret
    found.length
      ? table(
          'api-keys',
          [
            ['Name', 'text', key => [nameElement(key.name), key.principal === page.user.principal && h('small', 'you')]],
            ['Roles', 'text', key => (key.roles ? nameElement(key.roles.join(', ')) : emptyCell())],
            ['Expires, UTC', 'medium', key => expiryCell(page, key)],
            ['', '', revokeButton],
          ],
          visibleRows(page, found),
          key => key.name,
        )
      : emptyMessage(find ? 'No key matches the search.' : 'This tenant has no API keys.'),
    pager(page, found.length),
  ]
}

export const keys = {
  load: loadKeys,
  view: page => [
    heading('h1', 'API keys', `of tenant ${page.user.tenant}`),
    page.secret ? secretPanel(page, page.secret) : page.may.create_key && !firstKey && createForm(page),
    h('p', {role: 'status'}, page.revoked),
    !page.may.list_keys && permissionRequired('Listing keys', 'rbac.view'),
    page.keys && keyList(page),
  ],
}
