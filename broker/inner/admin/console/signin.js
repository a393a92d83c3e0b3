// Signing in and out; sessions.go is the other half. A key is sent once and kept nowhere.

import {ask, query, request} from './api.js'
import {empty, field, form, h} from './ui.js'

const returnPath = '/console/return/'
const ownTenant = () => localStorage.tenant || 'default'

// visitor returns who the user is and what they may do with a stream, or else where they can sign in.
export async function visitor({tenant_id, namespace, stream}) {
  const {proof} = localStorage, tenant = stream ? tenant_id : ownTenant()
  const answer = await ask('/console/session' + query({tenant, namespace, stream}))
  if (answer.signed_in || !proof) return {...answer, tenant}
  if (localStorage.proof === proof) delete localStorage.proof
  return {...await visitor({tenant_id, namespace, stream}), ended: answer.error}
}

async function useKey(page, key) {
  if (/[^!-~]/.test(key)) throw new Error('That is no API key. One begins with fxk_ and has no spaces')
  const headers = {Authorization: `Bearer ${key}`}, {tenant} = page.user
  localStorage.proof = (await ask('/console/session' + query({tenant}), {method: 'POST', headers})).proof
  page.go(page.params)
}

// leaveFor begins the code flow. The issuers of a tenant share a redirect URI, so one of several has to name itself in
// its answer (RFC 9207).
async function leaveFor(tenant, issuer, alone) {
  const {url, state, verifier} = await ask(`/console/authorize/${encodeURIComponent(tenant)}`, {body: {issuer}})
  sessionStorage.flow = JSON.stringify({tenant, issuer, state, verifier, alone, hash: location.hash})
  location.assign(url)
}

// finishSignIn redeems the code, if an identity provider has just sent the browser back.
export async function finishSignIn() {
  if (!location.pathname.startsWith(returnPath)) return
  const {tenant, issuer, state, verifier, alone, hash = ''} = JSON.parse(sessionStorage.flow ?? '{}')
  const {code, error, iss = alone && issuer, ...given} = Object.fromEntries(new URLSearchParams(location.search))
  const expected = state && given.state === state && iss === issuer && location.pathname === returnPath + tenant
  delete sessionStorage.flow
  history.replaceState(null, '', '/console/' + hash)
  if (state && !iss) throw new Error(`${issuer} does not send iss, which one of several issuers must. Use an API key`)
  if (!expected) throw new Error('This sign-in was not begun here. Sign in again')
  if (error) throw new Error(`${issuer} refuses: ${given.error_description ?? error}`)
  localStorage.proof = (await ask(`/console/redeem/${tenant}`, {body: {issuer, code, verifier}})).proof
}

export async function signOut(page) {
  try {
    await request('/console/session', {method: 'DELETE'})
  } finally {
    delete localStorage.proof
    page.go(page.params)
  }
}

export function signInForm(page) {
  const {tenant, issuers, ended} = page.user
  const changeTenant = values => {
    localStorage.tenant = values.tenant.trim()
    page.go({})
  }
  return h('div.prose', h('h1', 'Sign in'), ended && h('p', `You were signed out: ${ended.replace(/^\w+: /, '')}.`),
    form(({key}) => page.act('signedIn', () => useKey(page, key.trim())),
      field('API key', {name: 'key', type: 'password', required: true, autocomplete: 'current-password'}),
      h('button', 'Sign in')),
    h('p.soft', 'On the broker’s machine this makes one: ', h('code', 'felix key create NAME --role operator')),
    h('h2', 'With an identity provider'),
    issuers?.map(issuer => h('p', h('button.issuer',
      {onclick: () => page.act('signedIn', () => leaveFor(tenant, issuer, issuers.length === 1))},
      `Sign in at ${issuer}`))) ?? empty(`Tenant ${tenant} has none for the console.`),
    form(changeTenant, field('Tenant', {name: 'tenant', value: tenant}), h('button', 'Change')))
}
