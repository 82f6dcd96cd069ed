//! Example of an assistant plugin. It echoes each message as a stream, one word at a time, like a language model.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use wk_plugin::{Host, Plugin, RecvPacket, Request, Response, Result};

/// Settings that operators can change.
#[derive(Debug, Serialize, Deserialize)]
struct Config {
    greeting: String,
}

async fn echo_message(host: Host, message: RecvPacket) -> Result {
    let config: Option<Config> = host.config();
    let greeting = config.map(|config| config.greeting).unwrap_or_default();
    let stream = host.open_stream(&message).await?;
    for word in format!("{greeting} {}", message.text()).split_inclusive(' ') {
        stream.write(word).await?;
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    stream.close().await?;
    Ok(())
}

async fn index_page(host: Host, _: Request) -> Result<Response> {
    let config: Option<Config> = host.config();
    Ok(Response::html(format!("<h1>Echo</h1><p>It greets with {:?}.</p>", config.map(|config| config.greeting))))
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result {
    let config = Config { greeting: "You said:".into() };
    Plugin::new("wk.plugin.echo")
        .version("1.0.0")
        .config(&config, &[])
        .receive(echo_message)
        .route("GET", "/", index_page)
        .run()
        .await
}
