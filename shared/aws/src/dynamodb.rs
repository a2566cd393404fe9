//! DynamoDB: the records of restores, and what is known about backups.
//!
//! The table has up to four items for each cluster: its restores, its latest plan, its latest check, and the backups that
//! somebody has read. The last one has an attribute for each backup, so that functions can write to it at the same time.

use std::collections::BTreeMap;

use aws_sdk_dynamodb::operation::put_item::PutItemError;
use aws_sdk_dynamodb::types::{AttributeValue, ReturnValuesOnConditionCheckFailure};
use etcd_backup_core::backup::Verdict;
use etcd_backup_core::error::AwsError;
use etcd_backup_core::ids::{BackupId, ClusterName};
use etcd_backup_core::restore_record::{Purpose, Record};
use serde::de::DeserializeOwned;
use uuid::Uuid;

use crate::Aws;
use crate::error::{aws_error, incomplete, lasting_error};

/// The partition key.
const CLUSTER: &str = "cluster";
const VERSION: &str = "version";
/// The record as JSON.
const RECORD: &str = "record";
/// The end of the key of the item with the backups.
const BACKUPS: &str = "/backups";
/// An update can only have 4 KB of text.
const FORGOTTEN_MAX: usize = 100;
const GET: &str = "dynamodb:GetItem";
const PUT: &str = "dynamodb:PutItem";

type Item = std::collections::HashMap<String, AttributeValue>;

/// The key of a record. The names of clusters have no slash.
fn key(cluster: &ClusterName, purpose: Purpose) -> String {
    let suffix = match purpose {
        Purpose::Restores => "",
        Purpose::Plan => "/plan",
        Purpose::Check => "/check",
    };
    format!("{cluster}{suffix}")
}

async fn item(aws: &Aws, table: &str, key: &str) -> Result<Option<Item>, AwsError> {
    let answer = aws
        .dynamodb()
        .get_item()
        .table_name(table)
        .consistent_read(true)
        .key(CLUSTER, text(key))
        .send()
        .await;
    Ok(answer.map_err(aws_error(GET))?.item)
}

/// Reads a record. It is empty if it doesn't exist.
pub async fn record(
    aws: &Aws,
    table: &str,
    cluster: &ClusterName,
    purpose: Purpose,
) -> Result<Record, AwsError> {
    let key = key(cluster, purpose);
    match item(aws, table, &key).await? {
        None => Ok(Record::new(cluster.clone(), purpose)),
        Some(item) => read(item.get(RECORD)).ok_or_else(|| {
            let message = format!(
                "the record {key} is unreadable. To go on without it, delete it:\naws dynamodb delete-item --region {} \
                 --table-name {table} --key '{{\"{CLUSTER}\":{{\"S\":\"{key}\"}}}}'",
                aws.region()
            );
            lasting_error(GET, message)
        }),
    }
}

/// Everything in the table.
#[derive(Clone, Debug, Default)]
pub struct Table {
    pub records: Vec<Record>,
    /// The clusters with records that can't be read. They must not hide those of other clusters.
    pub unreadable: Vec<ClusterName>,
    /// The backups of each cluster that somebody has read.
    pub backups: BTreeMap<ClusterName, BTreeMap<BackupId, Verdict>>,
}

pub async fn read_table(aws: &Aws, table: &str) -> Result<Table, AwsError> {
    const OPERATION: &str = "dynamodb:Scan";
    let mut items = aws
        .dynamodb()
        .scan()
        .table_name(table)
        .consistent_read(true)
        .into_paginator()
        .items()
        .send();
    let mut table = Table::default();
    while let Some(item) = items.next().await {
        let item = item.map_err(aws_error(OPERATION))?;
        let key = item.get(CLUSTER).and_then(|key| key.as_s().ok());
        let key = key.ok_or_else(|| incomplete(OPERATION))?;
        let cluster = key.split('/').next().unwrap_or_default().into();
        if key.ends_with(BACKUPS) {
            table.backups.insert(cluster, verdicts(&item));
        } else if let Some(record) = read(item.get(RECORD)) {
            table.records.push(record);
        } else {
            table.unreadable.push(cluster);
        }
    }
    Ok(table)
}

/// Writes a record with a new version. Returns `false` if somebody else has written since it was read.
pub async fn save(aws: &Aws, table: &str, record: &mut Record) -> Result<bool, AwsError> {
    let (expected, version) = (record.version, Uuid::new_v4());
    let written = Record {
        version,
        ..record.clone()
    };
    let json = serde_json::to_string(&written).expect("a record can be written as JSON");
    let answer = aws
        .dynamodb()
        .put_item()
        .table_name(table)
        .item(CLUSTER, text(key(&record.cluster, record.purpose)))
        .item(VERSION, text(version))
        .item(RECORD, text(json))
        .condition_expression("attribute_not_exists(#cluster) OR #version = :expected")
        .expression_attribute_names("#cluster", CLUSTER)
        .expression_attribute_names("#version", VERSION)
        .expression_attribute_values(":expected", text(expected))
        .return_values_on_condition_check_failure(ReturnValuesOnConditionCheckFailure::AllOld)
        .send()
        .await;
    let is_saved = match answer {
        Ok(_) => true,
        Err(error) => match error.as_service_error() {
            // If an answer is lost, the SDK repeats the call, and the condition fails because of the first write.
            Some(PutItemError::ConditionalCheckFailedException(failed)) => {
                let found = failed.item().and_then(|item| item.get(VERSION));
                found == Some(&text(version))
            }
            _ => return Err(aws_error(PUT)(error)),
        },
    };
    if is_saved {
        record.version = version;
    }
    Ok(is_saved)
}

/// The backups of a cluster that somebody has read.
pub async fn known_backups(
    aws: &Aws,
    table: &str,
    cluster: &ClusterName,
) -> Result<BTreeMap<BackupId, Verdict>, AwsError> {
    let item = item(aws, table, &format!("{cluster}{BACKUPS}")).await?;
    Ok(item.as_ref().map(verdicts).unwrap_or_default())
}

/// Remembers what somebody has found in a backup, if anything, and forgets what is known about others.
pub async fn remember(
    aws: &Aws,
    table: &str,
    cluster: &ClusterName,
    found: Option<(&BackupId, &Verdict)>,
    forgotten: &[BackupId],
) -> Result<(), AwsError> {
    let key = text(format!("{cluster}{BACKUPS}"));
    let mut update = aws.dynamodb().update_item().table_name(table);
    let mut expression = String::new();
    if let Some((backup, verdict)) = found {
        let json = serde_json::to_string(verdict).expect("a verdict can be written as JSON");
        expression += "SET #backup = :verdict ";
        update = update
            .expression_attribute_names("#backup", backup.as_str())
            .expression_attribute_values(":verdict", text(json));
    }
    for (number, id) in forgotten.iter().take(FORGOTTEN_MAX).enumerate() {
        expression += if number == 0 { "REMOVE " } else { ", " };
        expression += &format!("#gone{number}");
        update = update.expression_attribute_names(format!("#gone{number}"), id.as_str());
    }
    if !expression.is_empty() {
        let answer = update
            .key(CLUSTER, key)
            .update_expression(expression)
            .send();
        answer.await.map_err(aws_error("dynamodb:UpdateItem"))?;
    }
    Ok(())
}

fn verdicts(item: &Item) -> BTreeMap<BackupId, Verdict> {
    let backups = item
        .iter()
        .filter_map(|(id, verdict)| Some((id.as_str().into(), read(Some(verdict))?)));
    backups.collect()
}

fn text(text: impl ToString) -> AttributeValue {
    AttributeValue::S(text.to_string())
}

fn read<T: DeserializeOwned>(json: Option<&AttributeValue>) -> Option<T> {
    serde_json::from_str(json?.as_s().ok()?).ok()
}
