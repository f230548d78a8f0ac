//! Sets and lists client quotas.

use anyhow::{Result, ensure};
use kafka_protocol::messages::{
    AlterClientQuotasRequest, DescribeClientQuotasRequest,
    alter_client_quotas_request::{EntityData, EntryData, OpData},
    describe_client_quotas_request::ComponentData,
};

use super::{Connection, text};

impl Connection {
    /// Sets a quota of an entity, or with 0 removes it. A type without a name is its default. Returns the error code.
    ///
    /// # Errors
    /// When the connection ends.
    pub async fn set_quota(&mut self, entity: &[(&str, Option<&str>)], key: &str, value: f64) -> Result<i16> {
        let part = |(kind, name): &(&str, Option<&str>)| {
            EntityData::default().with_entity_type(text(kind)).with_entity_name(name.map(text))
        };
        let op = OpData::default().with_key(text(key)).with_value(value).with_remove(value == 0.0);
        let entries =
            vec![EntryData::default().with_entity(entity.iter().map(part).collect()).with_ops(vec![op])];
        Ok(self.call(0, &AlterClientQuotasRequest::default().with_entries(entries)).await?.entries[0]
            .error_code)
    }

    /// Returns the quotas that match a filter of types, kinds of match and names, each as a line of text.
    ///
    /// # Errors
    /// When the connection ends, or the node refuses.
    pub async fn quotas(
        &mut self,
        filter: &[(&str, i8, Option<&str>)],
        is_strict: bool,
    ) -> Result<Vec<String>> {
        let component = |(kind, how, name): &(&str, i8, Option<&str>)| {
            ComponentData::default()
                .with_entity_type(text(kind))
                .with_match_type(*how)
                .with_match(name.map(text))
        };
        let request =
            DescribeClientQuotasRequest::default().with_components(filter.iter().map(component).collect());
        let described = self.call(0, &request.with_strict(is_strict)).await?;
        ensure!(described.error_code == 0, "{described:?}");
        let lines = described.entries.into_iter().flatten().map(|entry| {
            let parts = entry
                .entity
                .iter()
                .map(|it| format!("{}={}", it.entity_type, it.entity_name.as_deref().unwrap_or("*")));
            parts
                .chain(entry.values.iter().map(|it| format!("{}={}", it.key, it.value)))
                .collect::<Vec<_>>()
                .join(" ")
        });
        Ok(lines.collect())
    }
}
