module plugins

go 1.27

// The indirect versions stay those of the kit, because existing plugins are built with them.
require github.com/WuKongIM/go-pdk v1.0.3

require (
	github.com/WuKongIM/WuKongIMGoProto v1.0.21 // indirect
	github.com/WuKongIM/wklog v0.0.0-20250123094253-32484fb54d05 // indirect
	github.com/WuKongIM/wkrpc v0.0.0-20250312122115-5e44de72d2c8 // indirect
	github.com/google/uuid v1.3.0 // indirect
	github.com/panjf2000/ants/v2 v2.11.0 // indirect
	github.com/panjf2000/gnet/v2 v2.7.1 // indirect
	github.com/pkg/errors v0.9.1 // indirect
	github.com/valyala/bytebufferpool v1.0.0 // indirect
	go.etcd.io/etcd/pkg/v3 v3.5.17 // indirect
	go.uber.org/atomic v1.11.0 // indirect
	go.uber.org/multierr v1.10.0 // indirect
	go.uber.org/zap v1.27.0 // indirect
	golang.org/x/sync v0.8.0 // indirect
	golang.org/x/sys v0.25.0 // indirect
	google.golang.org/protobuf v1.36.3 // indirect
	gopkg.in/natefinch/lumberjack.v2 v2.2.1 // indirect
)
