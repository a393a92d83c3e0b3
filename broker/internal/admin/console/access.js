// The page that lists the identities of the user's tenant, with their quotas, and grants and revokes permissions.

import {request} from './api.js'
import {fetchAll, roles, tenantPath} from './keys.js'
import {emptyCell} from './metrics.js'
import {matching, searchBox} from './pages.js'
import {
  choice,
  confirmAction,
  emptyMessage,
  field,
  form,
  formatBytes,
  formatNumber,
  h,
  heading,
  link,
  nameElement,
  pager,
  permissionRequired,
  table,
  visibleRows,
} from './ui.js'

const lists = ['users', 'keys', 'rbac/groupings', 'rbac/policies', 'denylist', 'identity-quotas']

const load = page =>
  page.may.list_keys &&
  page.poll('access', async () => {
    const [users, keys, bindings, rules, denied, quotas] = await Promise.all(
      lists.map(list => fetchAll(`${tenantPath(page)}/${list}`)),
    )
    const permissions = [
      ...bindings.map(body => ({subject: body.user, name: body.role, list: 'groupings', body})),
      ...rules.map(body => ({subject: body.subject, name: body.action, object: body.object, list: 'policies', body})),
    ].sort((a, b) => isStandardRole(a.subject) - isStandardRole(b.subject) || a.subject.localeCompare(b.subject))
    const identities = new Map()
    const add = (principal, fields) => identities.set(principal, {principal, ...identities.get(principal), ...fields})
    for (const user of users) add(user.principal, {login: user.mechanisms.length > 0 && 'password'})
    for (const key of keys) add(key.principal, {login: 'API key'})
    for (const {subject} of permissions) if (!subject.startsWith('role:')) add(subject)
    for (const {principal_id} of denied) if (principal_id !== '*') add(principal_id, {login: 'denied'})
    for (const quota of quotas) add(quota.principal, quota)
    const defaults = identities.get('*') ?? {}
    identities.delete('*')
    return {identities: [...identities.values()], permissions, defaults}
  })

const isStandardRole = subject => roles.slice(1).some(([role]) => subject === `role:${role}`)

function loginOf({principal, login}) {
  const kinds = {user: 'no password', key: 'no key', cert: 'certificate'}
  return login || (kinds[principal.split(':')[0]] ?? 'identity provider')
}

function identityTable(page, rows) {
  const rate = name => identity => {
    const limit = identity[name] || page.access.defaults[name]
    return limit > 0 ? `${formatBytes(limit)}/s` : emptyCell()
  }
  return table(
    'identities',
    [
      ['Principal', 'text half', i => link('connections', {find: i.principal}, nameElement(i.principal))],
      ['Login', 'text', loginOf],
      ['Publish quota', 'wrap', rate('bytes_per_sec')],
      ['Delivery quota', 'medium wrap', rate('delivered_bytes_per_sec')],
    ],
    visibleRows(page, rows),
    i => i.principal,
  )
}

const change = (page, method, list, body, message) =>
  page.runAction('changed', async () => {
    await request(`${tenantPath(page)}/rbac/${list}`, {method, body}).finally(() => load(page))
    return message
  })

async function revoke(page, {subject, name, object, list, body}) {
  const what = `${name}${object ? ` on ${object}` : ''} from ${subject}`
  const consequences = ['Its clients lose this permission within a second.']
  if (await confirmAction({title: `Revoke ${what}?`, consequences, verb: 'Revoke'}))
    change(page, 'DELETE', list, body, `Revoked ${what}.`)
}

const grantForm = page =>
  form(
    ({subject, role}) =>
      change(page, 'POST', 'groupings', {user: subject, role: `role:${role}`}, `Granted role:${role} to ${subject}.`),
    field('Principal', {name: 'subject', required: true, placeholder: 'user:ann', pattern: '\\w+:.*\\S|[0-9a-f]{64}'}),
    choice('Role', 'role', roles.slice(1), 'viewer'),
    h('button', 'Grant the role'),
  )

function permissionTable(page, rows) {
  const mayRevoke = p => (p.object ? page.may.revoke_rule && !isStandardRole(p.subject) : page.may.grant)
  return table(
    'permissions',
    [
      ['Subject', 'text', p => nameElement(p.subject)],
      ['Permission', 'text half', p => [nameElement(p.name), p.object && h('small', nameElement(p.object))]],
      ['', '', p => mayRevoke(p) && h('button.revoke', {onclick: () => revoke(page, p)}, 'Revoke')],
    ],
    visibleRows(page, rows, 'permissions'),
    p => [p.subject, p.name, p.object],
  )
}

function accessLists(page) {
  const identities = matching(page, page.access.identities, i => [i.principal]),
    permissions = matching(page, page.access.permissions, p => [p.subject, p.name, p.object])
  return [
    heading('h2', 'Identities', formatNumber(identities.length)),
    identities.length
      ? identityTable(page, identities)
      : emptyMessage('No identities were found. Create one with ', h('code', 'felix user set NAME')),
    pager(page, identities.length),
    heading('h2', 'Permissions', formatNumber(permissions.length)),
    // The first permission would turn authentication on, and lock an anonymous user out.
    page.may.grant && page.user.principal && grantForm(page),
    h('p', {role: 'status'}, page.changed),
    permissionTable(page, permissions),
    pager(page, permissions.length, 'permissions'),
  ]
}

export const access = {
  load,
  view: page => [
    heading('h1', 'Access', `of tenant ${page.user.tenant}`),
    page.may.list_keys ? searchBox(page) : permissionRequired('Listing identities', 'rbac.view'),
    page.access && accessLists(page),
  ],
}
