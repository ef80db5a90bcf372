//! Connects to one server, with the settings that locks need.

use redis::{
    Client, IntoConnectionInfo,
    aio::{MultiplexedConnection, PubSub},
};

use crate::config::tcp_settings;

/// By default, the client library times out after 500 ms, but every caller has its own deadline. It also makes tasks
/// wait once more than 50 send concurrently, and a waiting request can be overtaken.
pub(super) fn connection_config() -> redis::AsyncConnectionConfig {
    redis::AsyncConnectionConfig::new()
        .set_response_timeout(None)
        .set_connection_timeout(None)
        .set_pipeline_buffer_size(1 << 20)
}

pub(super) async fn connect(client: Client) -> redis::RedisResult<MultiplexedConnection> {
    with_lock_settings(&client)?.get_multiplexed_async_connection_with_config(&connection_config()).await
}

pub(super) async fn subscribe(client: &Client, channel: &str) -> redis::RedisResult<PubSub> {
    let mut connection = with_lock_settings(client)?.get_async_pubsub().await?;
    connection.subscribe(channel).await?;
    Ok(connection)
}

fn with_lock_settings(client: &Client) -> redis::RedisResult<Client> {
    let info = client.get_connection_info().clone();
    let tcp = tcp_settings(info.tcp_settings());
    let mut redis = info.redis_settings().clone();
    if redis.lib_name().is_none() {
        // A server that rejects the connection would send its reason in response to `CLIENT SETINFO`, and the client
        // library ignores that response.
        redis = redis.set_skip_set_lib_name();
    }
    Client::open(info.set_tcp_settings(tcp).set_redis_settings(redis).into_connection_info()?)
}
