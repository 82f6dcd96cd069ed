// Routes and a page; one route asks the node everything that the kit can ask.
package main

import (
	"net/http"

	"github.com/WuKongIM/go-pdk/pdk"
	"github.com/WuKongIM/go-pdk/pdk/pluginproto"
)

type pages struct{}

func (pages) Route(r *pdk.Route) {
	r.GET("/", func(c *pdk.HttpContext) {
		c.Response.Status = http.StatusOK
		c.Response.Headers["Content-Type"] = "text/html; charset=utf-8"
		c.Response.Body = []byte("<h1>Pages of a plugin</h1>")
	})
	r.POST("/greet", func(c *pdk.HttpContext) {
		var who struct{ Name string }
		if err := c.BindJSON(&who); err != nil {
			c.ResponseError(err)
			return
		}
		c.JSON(http.StatusCreated, map[string]string{"text": c.GetQuery("word") + " " + who.Name, "type": c.GetHeader("Content-Type")})
	})
	r.GET("/ask", ask)
}

// Answers with what the node says.
func ask(c *pdk.HttpContext) {
	channel := &pluginproto.Channel{ChannelId: c.GetQuery("channel_id"), ChannelType: 2}
	sent, err := pdk.S.RequestSend(&pluginproto.SendReq{
		FromUid: "plugin", ChannelId: channel.ChannelId, ChannelType: 2, Payload: []byte("from a plugin"),
	})
	if err != nil {
		c.ResponseError(err)
		return
	}
	messages, err := pdk.S.GetChannelMessages(&pluginproto.ChannelMessageBatchReq{
		ChannelMessageReqs: []*pluginproto.ChannelMessageReq{{ChannelId: channel.ChannelId, ChannelType: 2}},
	})
	if err != nil {
		c.ResponseError(err)
		return
	}
	conversations, err := pdk.S.ConversationChannels(c.GetQuery("uid"))
	if err != nil {
		c.ResponseError(err)
		return
	}
	owner, err := pdk.S.ClusterChannelBelongNode(&pluginproto.ClusterChannelBelongNodeReq{Channels: []*pluginproto.Channel{channel}})
	if err != nil {
		c.ResponseError(err)
		return
	}
	page, err := pdk.S.ForwardHttp(&pluginproto.ForwardHttpReq{Request: &pluginproto.HttpRequest{Method: "GET", Path: "/"}})
	if err != nil {
		c.ResponseError(err)
		return
	}
	cluster := &pluginproto.ClusterConfig{}
	data, err := pdk.S.Request("/cluster/config", nil)
	if err == nil {
		err = cluster.Unmarshal(data)
	}
	if err != nil {
		c.ResponseError(err)
		return
	}
	_, refused := pdk.S.Request("/no/such/path", nil)
	c.JSON(http.StatusOK, map[string]any{
		"sent":          sent.MessageId,
		"messages":      messages.ChannelMessageResps[0].Messages,
		"conversations": conversations.Channels,
		"owner":         owner.ClusterChannelBelongNodeResps[0].NodeId,
		"page":          string(page.Body),
		"nodes":         cluster.Nodes,
		"slots":         len(cluster.Slots),
		"node":          pdk.S.NodeId(),
		"refused":       refused.Error(),
	})
}

func main() {
	if err := pdk.RunServer(func() any { return &pages{} }, "wk.plugin.pages"); err != nil {
		panic(err)
	}
}
