//! The handle through which a program uses a cluster.

use std::sync::Arc;

use tokio::task::JoinSet;

use crate::{
    Config, Error, OperationContext,
    cluster::{Request, Response},
    session::Session,
};

/// A client of one cluster. Clones are cheap, and share the connections and the token.
///
/// A background task renews the token until the last clone is dropped. The token is not revoked
/// then. The client must stay on the tokio runtime on which it was created.
///
/// # Cancel safety
/// Every future may be dropped. The server may still execute a change that it has received.
#[derive(Clone)]
pub struct Client {
    pub(crate) session: Arc<Session>,
    pub(crate) transit_mount: Arc<str>,
    context: Option<Arc<OperationContext>>,
    /// Dropping the set ends its task.
    _renewal: Arc<JoinSet<()>>,
}

impl Client {
    /// Logs in, or checks the token of the configuration. With [`Login::None`](crate::Login::None),
    /// it sends nothing.
    ///
    /// # Errors
    /// [`Error::Config`], [`Error::LoginFailed`], [`Error::InvalidToken`] or [`Error::Unavailable`].
    pub async fn connect(config: Config) -> Result<Client, Error> {
        let session = Arc::new(Box::pin(Session::open(&config)).await?);
        let mut renewal = JoinSet::new();
        renewal.spawn(session.clone().keep_token_valid());
        let transit_mount = config.transit_mount.trim_matches('/').into();
        Ok(Client { session, transit_mount, context: None, _renewal: Arc::new(renewal) })
    }

    /// Returns a clone of the client. The audit log records `context` with its key and KV requests.
    #[must_use]
    pub fn with_context(&self, context: OperationContext) -> Client {
        Client { context: Some(Arc::new(context)), ..self.clone() }
    }

    /// Sends a request to any endpoint, with the token, the context, failover and retries.
    ///
    /// Status 404 without a message is [`Error::NotFound`].
    pub async fn send(&self, request: Request) -> Result<Response, Error> {
        let context = self.context.as_deref().map(OperationContext::to_header).transpose()?;
        // The box keeps the futures of all operations small.
        Box::pin(self.session.send(&request, context)).await
    }

    /// Sends a request for something that may not exist.
    pub(crate) async fn find(&self, request: Request) -> Result<Option<Response>, Error> {
        match self.send(request).await {
            Err(Error::NotFound(_)) => Ok(None),
            response => response.map(Some),
        }
    }
}
