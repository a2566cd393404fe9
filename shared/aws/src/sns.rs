//! SNS: alerts, which it delivers by e-mail, and to chat applications by https.

use std::time::Duration;

use aws_sdk_sns::types::MessageAttributeValue;
use etcd_backup_core::advice::Advice;
use etcd_backup_core::error::AwsError;
use etcd_backup_core::ids::is_valid_name;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::Aws;
use crate::error::{aws_error, incomplete, none_if};

/// SNS accepts at most 256 KiB. JSON can double a text's length, and the message has it twice.
const TEXT_BYTES_MAX: usize = 60_000;
/// The attributes count towards that size too.
const ATTRIBUTE_BYTES_MAX: usize = 12_000;
/// SNS suspends an e-mail subscription that gets over 10 messages a second.
pub const PAUSE: Duration = Duration::from_millis(200);
/// The length of a subject.
pub const SUBJECT_MAX: usize = 100;
/// The limits of chat applications, in characters.
const TITLE_MAX: usize = 250;
const DESCRIPTION_MAX: usize = 8_000;
const NEXT_STEPS_MAX: usize = 10;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Alert {
    /// How bad it is, and where: one line.
    pub subject: String,
    /// What is wrong, as plain text.
    pub text: String,
    /// What to do, in order. Commands can be pasted.
    pub next_steps: Vec<Advice>,
    pub matter: Matter,
}

/// What a message is about, for programs. It becomes its attributes, and a line in the log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Matter {
    pub r#type: MessageType,
    pub severity: Urgency,
    pub clusters: Vec<String>,
    /// The kinds of its findings.
    pub kinds: Vec<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MessageType {
    Alert,
    Resolved,
    Reminder,
    Report,
    Restore,
    #[default]
    Notice,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Urgency {
    #[default]
    Info,
    Warning,
    Critical,
}

impl Matter {
    pub fn alert(severity: Urgency, kind: &str) -> Self {
        Self { r#type: MessageType::Alert, severity, kinds: vec![kind.to_owned()], ..Self::default() }
    }

    pub fn of_cluster(r#type: MessageType, cluster: &impl ToString) -> Self {
        Self { r#type, clusters: vec![cluster.to_string()], ..Self::default() }
    }

    /// The name, the type and the value of each attribute.
    ///
    /// SNS would refuse the message for an empty value, for some characters, and for its size. Without `clusters`, the
    /// message passes the filters of all teams.
    fn attributes(&self) -> Vec<(&'static str, &'static str, String)> {
        let word = |name, value: Value| Some((name, "String", value.as_str()?.to_owned()));
        let list = |name, items: &[String]| {
            let valid = Vec::from_iter(items.iter().filter(|item| is_valid_name(item)));
            let text = json!(valid).to_string();
            (!valid.is_empty() && text.len() <= ATTRIBUTE_BYTES_MAX).then_some((name, "String.Array", text))
        };
        let all = [
            word("type", json!(self.r#type)),
            word("severity", json!(self.severity)),
            list("clusters", &self.clusters),
            list("kinds", &self.kinds),
        ];
        all.into_iter().flatten().collect()
    }
}

/// Sends an alert to the subscribers of a topic, and then writes its line to the log. A long subject or text is
/// shortened.
///
/// It is no error if the topic has no subscriber, or if a delivery fails.
pub async fn publish(aws: &Aws, topic_arn: &str, alert: &Alert) -> Result<(), AwsError> {
    let attributes = alert.matter.attributes().into_iter().filter_map(|(name, data_type, value)| {
        Some((name.to_owned(), MessageAttributeValue::builder().data_type(data_type).string_value(value).build().ok()?))
    });
    aws.sns()
        .publish()
        .set_message_attributes(Some(attributes.collect()))
        .topic_arn(topic_arn)
        .subject(alert.sns_subject())
        .message_structure("json")
        .message(alert.sns_message())
        .send()
        .await
        .map_err(aws_error("sns:Publish"))?;
    let mut line = json!(alert.matter);
    line["subject"] = alert.sns_subject().into();
    // Programs read this line, so neither the level nor the format of the log may change it.
    println!("{line}");
    Ok(())
}

/// Whether the alerts of a topic reach anybody.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subscribers {
    NoTopic,
    /// Mail scanners may follow the link that ends a subscription.
    Nobody,
    Unconfirmed,
    Confirmed,
}

/// A subscription that isn't deleted.
#[derive(Clone, Debug)]
pub struct Subscription {
    pub endpoint: String,
    pub is_confirmed: bool,
}

/// The subscriptions of a topic. `None` if it doesn't exist. The counts in its attributes would be late.
pub async fn subscriptions(aws: &Aws, topic_arn: &str) -> Result<Option<Vec<Subscription>>, AwsError> {
    let list = aws.sns().list_subscriptions_by_topic().topic_arn(topic_arn);
    let all = list.into_paginator().items().send().try_collect().await;
    let all = none_if("NotFound", all.map_err(aws_error("sns:ListSubscriptionsByTopic")))?;
    let read = |found: aws_sdk_sns::types::Subscription| {
        let arn = found.subscription_arn.filter(|arn| arn != "Deleted")?;
        Some(Subscription { endpoint: found.endpoint.unwrap_or_default(), is_confirmed: arn != "PendingConfirmation" })
    };
    Ok(all.map(|all| all.into_iter().filter_map(read).collect()))
}

/// The state of a topic's best subscription.
pub async fn subscribers(aws: &Aws, topic_arn: &str) -> Result<Subscribers, AwsError> {
    let Some(all) = subscriptions(aws, topic_arn).await? else { return Ok(Subscribers::NoTopic) };
    let states = all.iter().map(|one| if one.is_confirmed { Subscribers::Confirmed } else { Subscribers::Unconfirmed });
    Ok(states.max().unwrap_or(Subscribers::Nobody))
}

/// Lets SNS ask an address to confirm its subscription. Returns the ARN that it has once it is confirmed.
pub async fn subscribe(aws: &Aws, topic_arn: &str, address: &str) -> Result<String, AwsError> {
    const OPERATION: &str = "sns:Subscribe";
    let subscribe = aws.sns().subscribe().topic_arn(topic_arn).protocol("email").endpoint(address);
    let answer = subscribe.return_subscription_arn(true).send().await.map_err(aws_error(OPERATION))?;
    answer.subscription_arn.ok_or_else(|| incomplete(OPERATION))
}

/// Ends a confirmed subscription. It is no error if it is gone already.
pub async fn unsubscribe(aws: &Aws, arn: &str) -> Result<(), AwsError> {
    let answer = aws.sns().unsubscribe().subscription_arn(arn).send().await;
    none_if("NotFound", answer.map_err(aws_error("sns:Unsubscribe"))).map(drop)
}

impl Alert {
    /// A message without next steps.
    pub fn new(matter: Matter, subject: String, text: String) -> Self {
        Self { subject, text, next_steps: Vec::new(), matter }
    }

    /// The subject as SNS accepts it: at most 100 printable ASCII characters, not starting with a space.
    fn sns_subject(&self) -> String {
        let printable = |c| match c {
            ' '..='~' => c,
            '\t' | '\n' | '\r' => ' ',
            _ => '?',
        };
        // The ellipsis has as many bytes as three dots.
        cut(&String::from_iter(self.subject.trim().chars().map(printable)), SUBJECT_MAX).replace('…', "...")
    }

    /// The message with one text for each protocol, for `MessageStructure=json`.
    ///
    /// HTTPS subscribers get the schema of Amazon Q Developer in chat applications, because it ignores all other
    /// messages (its administrator guide, "Custom notifications"). All other subscribers get plain text.
    fn sns_message(&self) -> String {
        let text = self.plain_text();
        json!({"default": cut(&text, TEXT_BYTES_MAX), "https": self.chat_notification().to_string()}).to_string()
    }

    /// What is wrong, and what to do, for a person to read in an e-mail or a terminal.
    pub fn plain_text(&self) -> String {
        let mut text = self.text.clone();
        if !self.next_steps.is_empty() {
            text += "\n\nWhat to do:";
        }
        for (number, step) in (1..).zip(&self.next_steps) {
            text += &format!("\n{number}. {step}");
        }
        text
    }

    fn chat_notification(&self) -> Value {
        let next_steps = self.next_steps.iter().take(NEXT_STEPS_MAX);
        json!({
            "version": "1.0",
            "source": "custom",
            "content": {
                "textType": "client-markdown",
                "title": without_mentions(&cut(&self.subject, TITLE_MAX)),
                "description": without_mentions(&cut(&self.text, DESCRIPTION_MAX)),
                "nextSteps": next_steps.map(|step| without_mentions(&step.to_string())).collect::<Vec<_>>(),
            },
        })
    }
}

/// Shortens a text to a number of bytes, at the end of a character.
fn cut(text: &str, bytes_max: usize) -> String {
    if text.len() <= bytes_max {
        return text.to_owned();
    }
    let end = text.floor_char_boundary(bytes_max - '…'.len_utf8());
    format!("{}…", &text[..end])
}

/// Prevents mentions such as `<!channel>`. Cluster names come from tags, so they may have any text.
fn without_mentions(text: &str) -> String {
    text.replace('<', "‹").replace('>', "›")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subject_is_one_short_line_of_ascii() {
        let subject = |subject: &str| Alert::new(Matter::default(), subject.to_owned(), String::new()).sns_subject();
        assert_eq!(subject(" größe\nin k8s\u{7f}"), "gr??e in k8s?");
        assert_eq!(subject(&"x".repeat(200)), "x".repeat(97) + "...");
    }

    #[test]
    fn no_attribute_can_stop_a_message() {
        let many = Vec::from_iter((0..500).map(|number| format!("{number:0>200}")));
        for (clusters, expected) in [
            (vec!["a.io".to_owned(), "b\u{1}".to_owned()], Some(r#"["a.io"]"#)),
            (vec![String::new()], None),
            (Vec::new(), None),
            (many, None),
        ] {
            let all = Matter { clusters, ..Matter::default() }.attributes();
            assert_eq!(all[..2], [("type", "String", "notice".to_owned()), ("severity", "String", "info".to_owned())]);
            assert_eq!(all.get(2).map(|(.., value)| value.as_str()), expected);
        }
    }

    #[test]
    fn a_message_has_a_text_for_people_and_one_for_chat() {
        let alert = Alert {
            subject: "etcd backup critical: <!channel>".to_owned(),
            text: "\u{1}".repeat(100_000),
            next_steps: vec!["Run this.".into(), "Then that.".into()],
            matter: Matter::default(),
        };
        let message = alert.sns_message();
        let message: Value = serde_json::from_str(&message).unwrap();
        assert!(message["default"].as_str().unwrap().len() <= TEXT_BYTES_MAX);
        let chat: Value = serde_json::from_str(message["https"].as_str().unwrap()).unwrap();
        assert_eq!(chat["content"]["title"], "etcd backup critical: ‹!channel›");
        assert_eq!(chat["content"]["nextSteps"], json!(["Run this.", "Then that."]));
    }
}
