// An archive: a line for each stored message, in a file of its own folder.
package main

import (
	"fmt"
	"os"
	"path"
	"sync"

	"github.com/WuKongIM/go-pdk/pdk"
)

type archive struct {
	lock sync.Mutex
	file *os.File
}

func (a *archive) Setup() {
	file, err := os.OpenFile(path.Join(pdk.S.SandboxDir(), "archive"), os.O_APPEND|os.O_CREATE|os.O_WRONLY, 0o600)
	if err != nil {
		panic(err)
	}
	a.file = file
}

func (a *archive) PersistAfter(c *pdk.Context) {
	a.lock.Lock()
	defer a.lock.Unlock()
	for _, m := range c.Messages {
		if string(m.Payload) == "poison" {
			panic("a message that this plugin cannot take")
		}
		fmt.Fprintf(a.file, "%s %d %s %s\n", m.ChannelId, m.MessageSeq, m.From, m.Payload)
	}
}

func main() {
	if err := pdk.RunServer(func() any { return &archive{} }, "wk.plugin.archive"); err != nil {
		panic(err)
	}
}
