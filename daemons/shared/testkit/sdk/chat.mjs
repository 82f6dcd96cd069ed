// Two users of the published JS SDK chat through a node: node chat.mjs ws://HOST:PORT http://HOST:API_PORT
import { spawn } from 'node:child_process'
import { createInterface } from 'node:readline'
import { fileURLToPath } from 'node:url'

const [address, api] = process.argv.slice(2)
const CONNECTED = 1
const SUCCESS = 1
const WEB = 1

const fail = (text) => {
  console.error(text)
  process.exit(1)
}
setTimeout(() => fail('no chat within 60 s'), 60_000).unref()

// A user is a process of its own: the SDK is a single object.
class User {
  constructor(uid) {
    this.uid = uid
    this.driver = spawn(process.execPath, [fileURLToPath(new URL('driver.mjs', import.meta.url))], { stdio: ['pipe', 'pipe', 'inherit'] })
    this.events = createInterface({ input: this.driver.stdout })[Symbol.asyncIterator]()
  }

  tell(command) {
    this.driver.stdin.write(JSON.stringify(command) + '\n')
  }

  async wait(name, wanted = () => true) {
    for (;;) {
      const { value, done } = await this.events.next()
      if (done) fail(`${this.uid}: the driver ended before ${name}`)
      const event = JSON.parse(value)
      if (event.event === 'failed') fail(`${this.uid}: ${event.error}`)
      if (event.event === name && wanted(event)) return event
    }
  }

  async login() {
    const credentials = { uid: this.uid, token: `token of ${this.uid}`, device_flag: WEB }
    const response = await fetch(`${api}/user/token`, { method: 'POST', body: JSON.stringify(credentials) })
    if (!response.ok) fail(`${this.uid}: no token: ${await response.text()}`)
    this.tell({ cmd: 'connect', addr: address, ...credentials })
    await this.wait('status', (event) => event.status === CONNECTED)
  }

  async says(text, other) {
    this.tell({ cmd: 'send', channel_id: other.uid, channel_type: 1, text })
    const { reason } = await this.wait('sendack')
    if (reason !== SUCCESS) fail(`${this.uid}: SENDACK with reason ${reason}`)
    await other.wait('message', (event) => event.text === text && event.from_uid === this.uid)
  }
}

const [ann, ben] = [new User('ann'), new User('ben')]
await ann.login()
await ben.login()
await ann.says('hello ben', ben)
await ben.says('hello ann', ann)
console.log('ann and ben chatted')
process.exit(0)
