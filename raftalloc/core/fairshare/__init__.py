"""Fair-share calculations over the quota tree.

Start with `drf`, which ranks agent types by current usage. `fair_tree` ranks them by historical
usage, and `contested` selects the usage that both count. `nominal` ranks requests before their shares
do, and `agents` after. `ranking_resources` has the shares of one provider, set of GPUs or limit.
`entitlement` computes each quota's max-min fair amount.

`nominal` compares requests with quotas through `short_kinds`, or through `rules5` under that version.
`counting` chooses between `contested` and its predecessor, `rules4`.
"""
