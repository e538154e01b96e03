//! Recognizes rules that only copy bits between the packet mark and the connection mark, as those of Tailscale do.
//!
//! Such rules cannot affect an offloaded flow. Its sockets have no mark, only the mark of an outgoing packet may be saved, and every
//! other statement that sets a mark prevents offloading. Both marks therefore start at zero, and a masked copy of zero is zero.

use super::Attributes;

/// `NFT_META_MARK` and `NFT_CT_MARK` have the same value.
const MARK: u32 = 3;

/// Attributes that the expressions `meta` and `ct` have in common.
const DESTINATION: u16 = 1;
const KEY: u16 = 2;

/// Returns the register that holds a mark, or some of its bits, after an expression. `before` is that register before it.
pub(super) fn register_after(name: &str, data: Attributes<'_>, before: Option<u32>) -> Option<u32> {
    const BITWISE_SOURCE: u16 = 1;
    const BITWISE_DESTINATION: u16 = 2;
    const BITWISE_XOR: u16 = 5;

    match name {
        "meta" | "ct" if data.number(KEY) == Some(MARK) => data.number(DESTINATION),
        "bitwise" if data.number(BITWISE_SOURCE) == before && data.value(BITWISE_XOR) == Some(0) => {
            data.number(BITWISE_DESTINATION)
        }
        "cmp" | "counter" => before,
        // Any other expression may have overwritten the register.
        _ => None,
    }
}

/// Whether a `meta` or `ct` expression sets a mark from `mark_register`.
pub(super) fn is_copy(name: &str, data: Attributes<'_>, mark_register: Option<u32>) -> bool {
    const META_SOURCE: u16 = 3;
    const CT_SOURCE: u16 = 4;

    let source = data.number(if name == "meta" { META_SOURCE } else { CT_SOURCE });
    data.number(KEY) == Some(MARK) && source.is_some() && source == mark_register
}
