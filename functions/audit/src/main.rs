//! The Lambda function `audit`.

use etcd_backup_aws::function;

/// With its memory, the function has only a part of one processor. Each further thread would have a heap of its own.
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), lambda_runtime::Error> {
    function::serve(audit::handle).await
}
