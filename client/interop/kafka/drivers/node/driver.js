// The driver of KafkaJS. ../protocol.go defines the protocol.
const fs = require('node:fs')
const readline = require('node:readline')
const { CompressionTypes, ConfigResourceTypes, Kafka, Partitioners, logLevel } = require('kafkajs')

const RETENTION = 'retention.ms'
const codecs = { none: CompressionTypes.None, gzip: CompressionTypes.GZIP }

// The errors that the current command has logged. KafkaJS reports some errors only in its log.
const loggedErrors = new Set()

// writeLog replaces the default logger, because standard output carries the results.
function writeLog({ log }) {
  console.error(JSON.stringify(log))
  if (log.error) {
    loggedErrors.add(log.error)
  }
}

function kafka(command) {
  const config = {
    brokers: command.brokers.split(','),
    logLevel: logLevel.WARN,
    logCreator: () => writeLog,
  }
  if (command.mechanism) {
    config.ssl = { ca: [fs.readFileSync(command.caFile)] }
    config.sasl = {
      mechanism: command.mechanism,
      username: command.user,
      password: command.password,
      oauthBearerProvider: async () => ({ value: command.password, extensions: command.extensions }),
    }
  }
  return new Kafka(config)
}

async function connected(client, use) {
  try {
    await client.connect()
    return await use(client)
  } finally {
    await client.disconnect()
  }
}

const withAdmin = use => command => connected(kafka(command).admin(), admin => use(admin, command))

function withProducer(command, config, use) {
  const producer = kafka(command).producer({ createPartitioner: Partitioners.DefaultPartitioner, ...config })
  return connected(producer, use)
}

const toText = data => (data === null ? null : data.toString())

const operations = {
  create: withAdmin(async (admin, { topic, partitions, retentionMs }) => {
    const configEntries = [{ name: RETENTION, value: retentionMs }]
    await admin.createTopics({ topics: [{ topic, numPartitions: partitions, configEntries }] })
  }),

  alter: withAdmin(async (admin, { topic, partitions, retentionMs }) => {
    const configEntries = [{ name: RETENTION, value: retentionMs }]
    await admin.alterConfigs({ resources: [{ type: ConfigResourceTypes.TOPIC, name: topic, configEntries }] })
    await admin.createPartitions({ topicPartitions: [{ topic, count: partitions }] })
  }),

  describe: withAdmin(async (admin, { topic }) => {
    const { topics } = await admin.fetchTopicMetadata({ topics: [topic] })
    const resource = { type: ConfigResourceTypes.TOPIC, name: topic, configNames: [RETENTION] }
    const { resources } = await admin.describeConfigs({ resources: [resource] })
    return { partitions: topics[0].partitions.length, retentionMs: resources[0].configEntries[0].configValue }
  }),

  list: withAdmin(async admin => ({ topics: await admin.listTopics() })),

  delete: withAdmin((admin, { topic }) => admin.deleteTopics({ topics: [topic] })),

  committed: withAdmin(async (admin, { group, topic }) => {
    const [{ partitions }] = await admin.fetchOffsets({ groupId: group, topics: [topic] })
    partitions.sort((a, b) => a.partition - b.partition)
    return { offsets: partitions.map(p => Number(p.offset)) }
  }),

  produce: command =>
    withProducer(command, { idempotent: true }, async producer => {
      const messages = command.records.map(record => ({
        partition: record.partition,
        timestamp: record.timestampMs,
        key: record.key,
        value: record.value,
        headers: Object.fromEntries((record.headers ?? []).map(header => [header.key, header.value])),
      }))
      const batches = await producer.send({ topic: command.topic, compression: codecs[command.codec], messages })
      // KafkaJS reports only the first offset of each partition's batch.
      const next = Object.fromEntries(batches.map(batch => [batch.partition, Number(batch.baseOffset)]))
      return { offsets: messages.map(message => next[message.partition]++) }
    }),

  consume: command =>
    connected(kafka(command).consumer({ groupId: command.group, maxWaitTimeInMs: 200 }), async consumer => {
      const records = []
      await consumer.subscribe({ topics: [command.topic], fromBeginning: true })
      await new Promise((resolve, reject) => {
        consumer.on(consumer.events.CRASH, event => reject(event.payload.error))
        const eachMessage = async ({ partition, message }) => {
          records.push({
            partition,
            offset: Number(message.offset),
            timestampMs: Number(message.timestamp),
            key: toText(message.key),
            value: toText(message.value),
            headers: Object.entries(message.headers).map(([key, value]) => ({ key, value: toText(value) })),
          })
          if (records.length === command.count) {
            resolve()
          }
        }
        consumer.run({ eachMessage }).catch(reject)
      })
      // Disconnecting waits for the current batch and its commit.
      return { records }
    }),

  transact: command =>
    withProducer(command, { transactionalId: 'transaction', idempotent: true }, async producer => {
      for (let i = 0; i < command.count; i++) {
        const transaction = await producer.transaction()
        await transaction.send({ topic: command.topic, messages: [{ value: String(i) }] })
        await transaction.sendOffsets({
          consumerGroupId: command.group,
          topics: [{ topic: command.topic, partitions: [{ partition: 0, offset: String(i) }] }],
        })
        await (i % 2 === 0 ? transaction.commit() : transaction.abort())
      }
    }),
}

async function serve() {
  for await (const line of readline.createInterface({ input: process.stdin })) {
    const command = JSON.parse(line)
    let result
    loggedErrors.clear()
    try {
      result = await operations[command.op](command)
    } catch (error) {
      console.error(error)
      result = { error: `${error} (logged: ${[...loggedErrors].join('; ')})` }
    }
    console.log(JSON.stringify(result ?? {}))
  }
}

serve()
