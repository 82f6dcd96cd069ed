// Appends a mark to each message, so that a test can see in the history which messages have passed the plugin.
package main

import "github.com/WuKongIM/go-pdk/pdk"

type stamp struct{}

func (s *stamp) Send(c *pdk.Context) {
	c.SendPacket.Payload = []byte(string(c.SendPacket.Payload) + "!")
}

func main() {
	if err := pdk.RunServer(func() any { return &stamp{} }, "wk.plugin.stamp"); err != nil {
		panic(err)
	}
}
