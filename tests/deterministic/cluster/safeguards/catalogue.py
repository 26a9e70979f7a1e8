"""Lists the ablations of security and operations by campaign: `python -m tests.deterministic.cluster.safeguards.catalogue`."""

from tests.deterministic.cluster.safeguards import access_ablations, caller_ablations, operation_ablations
from tests.deterministic.cluster.safeguards.access_campaign import RightsCampaign
from tests.integration.cluster.safeguards import certificate_ablations

ABLATIONS = {
    RightsCampaign.run: access_ablations.ABLATIONS,
    **caller_ablations.ABLATIONS,
    **certificate_ablations.ABLATIONS,
    **operation_ablations.ABLATIONS,
}


def main() -> None:
    for run, ablations in ABLATIONS.items():
        print(getattr(run, "__self__", run).__name__)  # `run` is a function, or a class method of the campaign.
        for name, ablation in ablations.items():
            print(f"  {name}: {ablation.safeguard}. Without this, seed {ablation.seed} reports: {ablation.violation}")


if __name__ == "__main__":
    main()
