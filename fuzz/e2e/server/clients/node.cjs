// Client libraries for Node.js. test_client_libraries.py describes what the programs of this folder do.
'use strict'

const assert = require('node:assert/strict')
const { once } = require('node:events')
const { setTimeout: sleep } = require('node:timers/promises')

const [library, ...addresses] = process.argv.slice(2)
const servers = addresses.map(address => {
  const [host, port] = address.split(':')
  return { host, port: Number(port) }
})

const LEASE = 60_000
const EXTEND =
  "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('PEXPIRE', KEYS[1], ARGV[2]) end return 0"
const RELEASE = "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0"

async function ioredis (connect) {
  const [client, other] = [connect(), connect()]
  client.defineCommand('extend', { numberOfKeys: 1, lua: EXTEND })
  client.defineCommand('release', { numberOfKeys: 1, lua: RELEASE })
  assert.equal(await client.set(library, 'mine', 'PX', LEASE, 'NX'), 'OK')
  assert.equal(await other.set(library, 'theirs', 'PX', LEASE, 'NX'), null)
  await other.set(`${library}:short`, 'theirs', 'PX', 50)
  await sleep(200)
  assert.equal(await client.set(`${library}:short`, 'mine', 'PX', 50, 'NX'), 'OK')

  const number = `${library}:number`
  assert.deepEqual(await client.multi().set(number, 1).incr(number).exec(), [[null, 'OK'], [null, 2]])
  assert.deepEqual(await client.pipeline().incr(number).get(number).exec(), [[null, 3], [null, '3']])
  const element = other.blpop(`${library}:list`, 10)
  await client.rpush(`${library}:list`, 'element')
  assert.deepEqual(await element, [`${library}:list`, 'element'])
  const message = once(other, 'message')
  await other.subscribe(library)
  await client.publish(library, 'hello')
  assert.deepEqual(await message, [library, 'hello'])
  return {
    extend: async () => assert.equal(await client.extend(library, 'mine', LEASE), 1),
    release: async () => assert.equal(await client.release(library, 'mine'), 1)
  }
}

async function nodeRedis (connect) {
  const client = await connect().on('error', console.error).connect()
  const condition = { condition: 'NX', expiration: { type: 'PX', value: LEASE } }
  assert.equal(await client.set(library, 'mine', condition), 'OK')
  assert.equal(await client.set(library, 'theirs', condition), null)
  await client.set(`${library}:short`, 'theirs', { expiration: { type: 'PX', value: 50 } })
  await sleep(200)
  assert.equal(await client.set(`${library}:short`, 'mine', condition), 'OK')

  const number = `${library}:number`
  assert.deepEqual(await client.multi().set(number, 1).incr(number).exec(), ['OK', 2])
  assert.deepEqual(await Promise.all([client.incr(number), client.incr(number)]), [3, 4])
  await client.rPush(`${library}:list`, 'element')
  assert.equal((await client.blPop(`${library}:list`, 10)).element, 'element')
  const script = (body, ...others) => client.eval(body, { keys: [library], arguments: ['mine', ...others] })
  return {
    extend: async () => assert.equal(await script(EXTEND, String(LEASE)), 1),
    release: async () => assert.equal(await script(RELEASE), 1)
  }
}

async function redlock () {
  const Redis = require('ioredis')
  const Redlock = require('redlock')
  const [locks, others] = [{ retryCount: 50 }, { retryCount: 0 }]
    .map(options => new Redlock([new Redis(servers[0])], options))
  let lock = await locks.lock(library, LEASE)
  await assert.rejects(others.lock(library, LEASE), { name: 'LockError' })
  await locks.lock(`${library}:short`, 1000)
  await locks.lock(`${library}:short`, 1000)
  return {
    extend: async () => { lock = await lock.extend(LEASE) },
    release: () => lock.unlock()
  }
}

async function redisSemaphore () {
  const Redis = require('ioredis')
  const { Semaphore } = require('redis-semaphore')
  const options = { lockTimeout: LEASE, acquireTimeout: 100, refreshInterval: 0 }
  const client = new Redis(servers[0])
  const [first, second, third] = [1, 2, 3].map(() => new Semaphore(client, library, 2, options))
  await first.acquire()
  await second.acquire()
  await assert.rejects(third.acquire(), /timeout/)
  await second.release()
  await third.acquire()
  return {
    extend: async () => assert(await first._refresh()),
    release: () => first.release()
  }
}

// A job for each extension.
async function bullmq () {
  const { Queue, Worker } = require('bullmq')
  const queue = new Queue(library, { connection: servers[0] })
  // A job whose delivery is lost returns only after these times, which are 30 s by default.
  const recovery = { lockDuration: 5000, stalledInterval: 5000, maxStalledCount: 10 }
  const worker = new Worker(library, job => job.data.number * 2, { connection: servers[1], ...recovery })
  queue.on('error', console.error)
  worker.on('error', console.error)
  const finish = async options => {
    // If the reply to a completion is lost, the worker emits only an error, which also ends this wait.
    const completed = once(worker, 'completed')
    const [[, result]] = await Promise.all([completed, queue.add('double', { number: 21 }, options)])
    assert.equal(result, 42)
  }
  await finish({ delay: 100 })
  await finish({ priority: 3 })
  return { extend: () => finish(), release: () => worker.close() }
}

const sentinel = { name: 'mymaster', sentinels: servers }
const redis = () => require('redis')
const open = {
  'ioredis': () => ioredis(() => new (require('ioredis'))(servers[0])),
  'ioredis, cluster': () => ioredis(() => new (require('ioredis').Cluster)(servers)),
  'ioredis, sentinel': () => ioredis(() => new (require('ioredis'))(sentinel)),
  'node-redis': () => nodeRedis(() => redis().createClient({ socket: servers[0] })),
  'node-redis, cluster': () =>
    nodeRedis(() => redis().createCluster({ rootNodes: servers.map(socket => ({ socket })) })),
  'node-redis, sentinel': () =>
    nodeRedis(() => redis().createSentinel({ name: 'mymaster', sentinelRootNodes: servers })),
  redlock,
  'redis-semaphore': redisSemaphore,
  bullmq
}

async function main () {
  const lock = await open[library]()
  let isHeld = true
  process.stdin.resume().on('end', () => { isHeld = false })
  while (isHeld) {
    try {
      await lock.extend()
      console.log('extended')
    } catch (error) {
      console.error(error.message)
    }
    await sleep(20)
  }
  await lock.release()
}

main().then(() => process.exit(0), error => {
  console.error(error)
  process.exit(1)
})
