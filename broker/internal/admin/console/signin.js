// Sign-in and sign-out. Package admin implements the broker's side. An API key or password is sent once and never stored.

import {fetchJSON, queryString, request} from './api.js'
import {emptyMessage, field, form, h, heading} from './ui.js'

const returnPath = '/console/return/'
const savedTenant = () => localStorage.tenant || 'default'

// loadUser returns the signed-in user and their permissions on a stream and a group, or else the available
// sign-in methods.
export async function loadUser({tenant_id, namespace, stream, group}) {
  const {proof} = localStorage,
    tenant = stream ? tenant_id : savedTenant()
  const session = await fetchJSON('/console/session' + queryString({tenant, namespace, stream, group}))
  if (session.signed_in || !proof) return {tenant, ...session}
  if (localStorage.proof === proof) delete localStorage.proof
  return {...(await loadUser({tenant_id, namespace, stream, group})), ended: session.error}
}

export async function signInWithKey(page, key) {
  if (/[^!-~]/.test(key)) throw new Error('Invalid API key. A key begins with fxk_ and contains no spaces')
  await signIn(page, `Bearer ${key}`)
}

const signInWithPassword = (page, {user, password}) =>
  signIn(page, `Basic ${btoa(String.fromCharCode(...new TextEncoder().encode(`${user.trim()}:${password}`)))}`)

async function signIn(page, Authorization) {
  const headers = {Authorization},
    {tenant} = page.user
  localStorage.proof = (
    await fetchJSON('/console/session' + queryString({tenant}), {method: 'POST', headers})
  ).proof
  page.navigate(page.params)
}

// redirectToIssuer starts the authorization code flow. The issuers of a tenant share a redirect URI, so if
// there are several, the response must name its issuer (RFC 9207).
async function redirectToIssuer(tenant, issuer, onlyIssuer) {
  const {url, state, verifier} = await fetchJSON(`/console/authorize/${encodeURIComponent(tenant)}`, {
    body: {issuer},
  })
  sessionStorage.flow = JSON.stringify({tenant, issuer, state, verifier, onlyIssuer, hash: location.hash})
  location.assign(url)
}

// finishSignIn redeems the authorization code if an identity provider has just redirected the browser back.
export async function finishSignIn() {
  if (!location.pathname.startsWith(returnPath)) return
  const {tenant, issuer, state, verifier, onlyIssuer, hash = ''} = JSON.parse(sessionStorage.flow ?? '{}')
  const {
    code,
    error,
    iss = onlyIssuer && issuer,
    ...given
  } = Object.fromEntries(new URLSearchParams(location.search))
  const expected =
    state && given.state === state && iss === issuer && location.pathname === returnPath + tenant
  delete sessionStorage.flow
  history.replaceState(null, '', '/console/' + hash)
  if (state && !iss)
    throw new Error(`${issuer} did not send iss, which is required with several issuers. Use an API key`)
  if (!expected) throw new Error('This sign-in was not started in this tab. Sign in again')
  if (error) throw new Error(`${issuer} rejected the sign-in: ${given.error_description ?? error}`)
  localStorage.proof = (await fetchJSON(`/console/redeem/${tenant}`, {body: {issuer, code, verifier}})).proof
}

export async function signOut(page) {
  try {
    await request('/console/session', {method: 'DELETE'})
  } finally {
    delete localStorage.proof
    page.navigate(page.params)
  }
}

export function signInForm(page) {
  const {tenant, issuers, ended, error, account_rejected} = page.user
  if (account_rejected) return h('div.prose', h('h1', 'No access'), h('p', `${error.replace(/^(.*?: ){2}t/, 'T')}.`))
  const changeTenant = values => {
    localStorage.tenant = values.tenant.trim()
    page.navigate({})
  }
  return h(
    'div.prose',
    h('h1', 'Sign in'),
    ended && h('p', `You were signed out: ${ended.replace(/^\w+: /, '')}.`),
    form(
      ({key}) => page.runAction('signedIn', () => signInWithKey(page, key.trim())),
      field('API key', {name: 'key', type: 'password', required: true, autocomplete: 'current-password'}),
      h('button', 'Sign in'),
    ),
    h(
      'p.soft',
      'To create a key, run on the broker’s machine: ',
      h('code', 'felix key create NAME --role operator'),
    ),
    heading('h2', 'With a password', `in tenant ${tenant}`),
    form(
      values => page.runAction('signedIn', () => signInWithPassword(page, values)),
      field('User', {name: 'user', required: true, autocomplete: 'username'}),
      field('Password', {name: 'password', type: 'password', required: true, autocomplete: 'current-password'}),
      h('button', 'Sign in'),
    ),
    h('h2', 'With an identity provider'),
    issuers?.map(issuer =>
      h(
        'p',
        h(
          'button.issuer',
          {
            onclick: () =>
              page.runAction('signedIn', () => redirectToIssuer(tenant, issuer, issuers.length === 1)),
          },
          `Sign in at ${issuer}`,
        ),
      ),
    ) ?? emptyMessage(`Tenant ${tenant} has no identity provider for the console.`),
    form(changeTenant, field('Tenant', {name: 'tenant', value: tenant}), h('button', 'Change')),
  )
}
