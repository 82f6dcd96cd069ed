// Answers each text with the same one, or word by word when it begins with "tell".
package main

import (
	"strings"

	"github.com/WuKongIM/go-pdk/pdk"
)

type assistant struct{}

func (assistant) Receive(c *pdk.Context) {
	var asked pdk.PayloadText
	if asked.Decode(c.RecvPacket.Payload) != nil {
		return // no text
	}
	text, isStory := strings.CutPrefix(asked.Content, "tell ")
	if !isStory {
		c.Reply(payload("echo: " + text))
		return
	}
	stream, err := c.OpenStream(pdk.StreamWithPayload(&pdk.PayloadText{Type: 1}))
	if err != nil {
		panic(err) // the plugin's log shows it
	}
	defer stream.Close()
	for _, word := range strings.SplitAfter(text, " ") {
		stream.Write(payload(word))
	}
}

func payload(text string) []byte {
	data, _ := (&pdk.PayloadText{Content: text, Type: 1}).Encode()
	return data
}

func main() {
	pdk.RunServer(func() interface{} { return assistant{} }, "wk.plugin.bot")
}
