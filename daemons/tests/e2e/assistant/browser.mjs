// Asks the assistant with the published JS SDK, and prints the answer each time it grows.
import { Channel, MessageText, WKSDK } from 'wukongimjssdk-next'

for (const level of ['log', 'info', 'warn', 'debug', 'error']) console[level] = () => {}
const sdk = WKSDK.shared()
const answers = new Map()
sdk.chatManager.addMessageListener((message) => message.send || answers.set(message.clientMsgNo, message.content.text))
sdk.eventManager.addEventListener(({ type, dataJson }) => {
  if (type !== 'stream.delta') return
  answers.set(dataJson.client_msg_no, answers.get(dataJson.client_msg_no) + dataJson.payload.delta)
  process.stdout.write(answers.get(dataJson.client_msg_no) + '\n')
})
const CONNECTED = 1
sdk.connectManager.addConnectStatusListener((status) => {
  if (status === CONNECTED) sdk.chatManager.send(new MessageText('hi'), new Channel('bot', 1))
})
Object.assign(sdk.config, { addr: process.argv[1], uid: 'ann', token: process.argv[2], deviceFlag: 1 })
sdk.connect()
