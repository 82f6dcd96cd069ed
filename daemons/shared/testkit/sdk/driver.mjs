// One user with the published JS SDK. Commands come as JSON lines on stdin, events go as JSON lines to stdout; the
// SDK's own prints are dropped. The argument names another package of it: `wukongimjssdk-next` can edit messages.
import { createInterface } from 'node:readline'
import { editing } from './editing.mjs'

const out = process.stdout
const say = (event) => out.write(JSON.stringify(event) + '\n')
for (const level of ['log', 'info', 'warn', 'debug', 'error']) console[level] = () => {}
const library = await import(process.argv[2] ?? 'wukongimjssdk')
const { WKSDK, Channel, Conversation, Message, MessageText } = library
const sdk = WKSDK.shared()

// What the SDK leaves to its application: to ask the backend, which here is the node's HTTP API itself. With a token it
// is the port for clients, which knows the user by it.
let api = ''
let token = ''
const post = (path, body, signal) => {
  const { uid } = sdk.config
  if (token === '') return fetch(api + path, { method: 'POST', signal, body: JSON.stringify({ ...body, uid, login_uid: uid }) })
  return fetch(api + path, { method: 'POST', signal, body: JSON.stringify(body), headers: { Authorization: 'Basic ' + btoa(`${uid}:${token}`) } })
}
const ask = async (path, body) => {
  const answer = await post(path, body)
  if (!answer.ok) throw new Error(`${path}: ${answer.status} ${await answer.text()}`)
  return answer.json()
}
const toMessage = (m) =>
  new Message({
    messageID: m.message_idstr, messageSeq: m.message_seq, clientMsgNo: m.client_msg_no, fromUID: m.from_uid, channelID: m.channel_id,
    channelType: m.channel_type, timestamp: m.timestamp, payload: Uint8Array.from(Buffer.from(m.payload, 'base64')),
  })
const toConversation = (c) =>
  Object.assign(new Conversation(), {
    channel: new Channel(c.channel_id, c.channel_type), unread: c.unread, timestamp: c.timestamp, lastMessage: toMessage(c.recents[0]),
  })
sdk.config.provider.syncConversationsCallback = async () => (await ask('/conversation/sync', { msg_count: 1 })).map(toConversation)
sdk.config.provider.syncRemindersCallback = async () => []
sdk.config.provider.syncMessagesCallback = async (channel, opts) => {
  const { messages } = await ask('/channel/messagesync', {
    channel_id: channel.channelID, channel_type: channel.channelType, limit: opts.limit, pull_mode: opts.pullMode,
    start_message_seq: opts.startMessageSeq, end_message_seq: opts.endMessageSeq,
  })
  return messages.map(toMessage)
}
sdk.chatManager.addCMDListener((m) => say({ event: 'command', cmd: m.content.cmd, message_seq: m.messageSeq, from_uid: m.fromUID }))

sdk.connectManager.addConnectStatusListener((status, reason) => say({ event: 'status', status, reason: reason ?? null }))
sdk.chatManager.addMessageStatusListener((ack) =>
  say({ event: 'sendack', client_seq: ack.clientSeq, message_id: String(ack.messageID), message_seq: ack.messageSeq, reason: ack.reasonCode }))
sdk.chatManager.addMessageListener((m) => {
  if (m.send) return
  say({
    event: 'message', message_id: String(m.messageID), message_seq: m.messageSeq, from_uid: m.fromUID,
    channel_id: m.channel.channelID, channel_type: m.channel.channelType, text: m.content.text ?? null,
  })
})

const edits = library.installMessageEditing && editing(library, post, say)

const commands = {
  ...edits?.commands,
  connect({ addr, uid, token, device_flag }) {
    sdk.config.addr = addr
    sdk.config.uid = uid
    sdk.config.token = token
    sdk.config.deviceFlag = device_flag ?? 1
    sdk.connect()
  },
  async send({ channel_id, channel_type, text, mention }) {
    const content = Object.assign(new MessageText(text), { mention })
    const message = await sdk.chatManager.send(content, new Channel(channel_id, channel_type))
    say({ event: 'sent', client_seq: message.clientSeq, client_msg_no: message.clientMsgNo })
  },
  backend({ addr, token: own }) {
    api = addr
    token = own ?? ''
    edits?.install()
  },
  async conversations() {
    const conversations = await sdk.conversationManager.sync()
    say({
      event: 'conversations', all_unread: sdk.conversationManager.getAllUnreadCount(),
      list: conversations.map((c) => ({ channel_id: c.channel.channelID, unread: c.unread, text: c.lastMessage.content.text })),
    })
  },
  async history({ channel_id, channel_type, limit }) {
    const opts = { startMessageSeq: 0, endMessageSeq: 0, pullMode: 0, limit }
    const messages = await sdk.chatManager.syncMessages(new Channel(channel_id, channel_type), opts)
    say({ event: 'history', texts: messages.map((m) => m.content.text) })
  },
  async commands() {
    const messages = (await ask('/message/sync', {})).map(toMessage)
    messages.forEach((m) => sdk.chatManager.notifyCMDListeners(m))
    if (messages.length) await ask('/message/syncack', { last_message_seq: messages.at(-1).messageSeq })
    say({ event: 'commands', count: messages.length })
  },
  disconnect() {
    sdk.disconnect()
    say({ event: 'disconnected' })
  },
  exit() {
    process.exit(0)
  },
}

const lines = createInterface({ input: process.stdin })
lines.on('line', async (line) => {
  try {
    const command = JSON.parse(line)
    await commands[command.cmd](command)
  } catch (err) {
    say({ event: 'failed', error: String(err) })
  }
})
lines.on('close', () => process.exit(0))
say({ event: 'up' })
